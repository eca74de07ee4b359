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
) -> str:
    """Describe any outage, and where requests are served.

    Args:
        reports: The last report of each device.
        points: The timeline.
        recent: The requests of the last RECENT_S, the newest first.
        policies: The policy of each model.
    """
    if not reports:
        return "No device is reporting."
    serving = _describe_serving(recent, policies) if recent else _describe_silence(reports)
    return f"{_describe_outage(reports, points)} {serving}".strip()


def _describe_outage(reports: Sequence[DeviceReport], points: Sequence[Point]) -> str:
    num_cut_off = sum(len(report.nodes) < 2 for report in reports)
    if not num_cut_off:
        return ""
    if num_cut_off < len(reports):
        return f"{num_cut_off} of {len(reports)} devices cannot reach a server."

    reached_at_s = [point.at_s for point in points if point.uplink_bytes_per_s]
    outage_s = points[-1].at_s - reached_at_s[-1] if reached_at_s else 0.0
    if outage_s < 1:  # it has just begun, or its beginning is not on the timeline
        return "No server is reachable."
    return f"No server has been reachable for {outage_s:.0f} s."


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

    decisions = Counter(each.decision for each in answered if each.decision is not None)
    if not decisions:
        return "Serving reused responses."
    ((decision, count),) = decisions.most_common(1)
    choice = describe_reported(decision, policies)
    share = "" if count == len(latest) else f" {count / len(latest):.0%} of requests"
    text = f"Serving{share} on {choice.place} ({choice.detail})."

    is_mostly_late = 2 * sum(each.status == "ok" for each in latest) < len(latest)
    return f"{text} Most miss the SLO." if is_mostly_late else text
