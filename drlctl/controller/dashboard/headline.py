"""The sentences at the top of the dashboard, which say what is happening now."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from drlctl.controller.decision_text import describe_reported
from drlctl.controller.history import RECENT_S, STEP_S, Point, Request
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.messages import ANSWERED, DeviceReport


def write_headline(
    reports: Sequence[DeviceReport],
    points: Sequence[Point],
    recent: Sequence[Request],
    policies: Mapping[str, ModelPolicy],
    at_s: float,
) -> str:
    """Describe any outage, and where requests are served.

    Args:
        reports: The last report of each device.
        points: The timeline.
        recent: The requests of the last RECENT_S, the newest first.
        policies: The policy of each model.
        at_s: The present time.
    """
    if not reports:
        return "No device is reporting."
    serving = _describe_serving(recent, policies) if recent else _describe_silence(reports)
    return f"{_describe_outage(reports, points, at_s)} {serving}".strip()


def _describe_outage(reports: Sequence[DeviceReport], points: Sequence[Point], at_s: float) -> str:
    num_cut_off = sum(len(report.nodes) < 2 for report in reports)
    if not num_cut_off:
        return ""
    if num_cut_off < len(reports):
        return f"{num_cut_off} of {len(reports)} devices cannot reach a server."

    reached_at_s = [point.at_s for point in points if point.uplink_bytes_per_s]
    if not reached_at_s:
        return "No server is reachable."
    return f"No server has been reachable for {at_s - reached_at_s[-1]:.0f}\N{NO-BREAK SPACE}s."


def _describe_silence(reports: Sequence[DeviceReport]) -> str:
    if any(report.rate_per_s or report.num_in_flight for report in reports):
        return "Requests are arriving, but none has been reported lately."
    return f"No requests in the last {RECENT_S:.0f} s."


def _describe_serving(recent: Sequence[Request], policies: Mapping[str, ModelPolicy]) -> str:
    """Describe the requests of the latest reports."""
    latest = [each.ended for each in recent if each.at_s > recent[0].at_s - STEP_S]
    answered = [each for each in latest if each.status in ANSWERED]
    if 2 * len(answered) < len(latest):
        return "Most requests are failing."

    choices = [describe_reported(each.decision, policies) for each in answered if each.decision]
    if not choices:
        return "Serving reused responses."

    place, is_everywhere = _find_usual([each.place for each in choices])
    detail, is_always = _find_usual([each.detail for each in choices if each.place == place])
    where = f"on the {place}" if is_everywhere else f"mainly on the {place}"
    how = f" with {detail}" if is_always else f", most often with {detail}"
    is_mostly_late = 2 * sum(each.status == "ok" for each in latest) < len(latest)
    misses = " Most requests miss the SLO." if is_mostly_late else ""
    return f"Serving {where}{how}.{misses}"


def _find_usual(texts: Sequence[str]) -> tuple[str, bool]:
    """The most frequent text, and whether it is the only one."""
    counts = Counter(texts)
    return max(counts, key=counts.__getitem__), len(counts) == 1
