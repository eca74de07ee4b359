"""The sentences at the top of the dashboard, which say what is happening now."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.controller.decision_text import describe_reported
from drlctl.controller.history import RECENT_S, STEP_S, History, Request
from drlctl.controller.roster import ReportingDevice
from drlctl.runtime.messages import ANSWERED, DeviceReport, Ended


def write_headline(
    history: History,
    devices: Sequence[ReportingDevice],
    recent: Sequence[Request],
    policies: Mapping[str, ModelPolicy],
) -> str:
    """Describe any outage, and where requests are served.

    Args:
        history: The controller's recent past.
        devices: The devices that report.
        recent: The requests of the last RECENT_S, the newest first.
        policies: The policy of each model.
    """
    if not devices:
        return "No device is reporting."

    reports = [device.report for device in devices]
    by_name = {device.name: device.report for device in devices}
    current = [each for each in recent if _is_current(each.ended, by_name.get(each.device))]
    serving = _describe_serving(current, policies) if current else _describe_silence(reports)
    return f"{_describe_outage(reports, history)} {serving}".strip()


def _is_cut_off(report: DeviceReport) -> bool:
    return len(report.nodes) < 2


def _is_current(ended: Ended, report: DeviceReport | None) -> bool:
    """Whether a request tells how its device serves now.

    It does not if its release was replaced, or if a server has answered it that is now lost.
    """
    if report is None or ended.release not in (0, report.release.present, *report.release.held):
        return False

    is_from_server = ended.status in ANSWERED and any(ended.transfer_s)
    return not (is_from_server and _is_cut_off(report))


def _describe_outage(reports: Sequence[DeviceReport], history: History) -> str:
    num_cut_off = sum(map(_is_cut_off, reports))
    if not num_cut_off:
        return ""
    if num_cut_off < len(reports):
        return f"{num_cut_off} of {len(reports)} devices cannot reach a server."

    reached_at_s = [point.at_s for point in history.points if point.uplink_bytes_per_s]
    if not reached_at_s:
        return "No server is reachable."
    outage_s = max(1, round(history.clock() - reached_at_s[-1]))
    return f"No server has been reachable for {outage_s}\N{NO-BREAK SPACE}s."


def _describe_silence(reports: Sequence[DeviceReport]) -> str:
    num_waiting = sum(report.num_in_flight for report in reports)
    if num_waiting and all(map(_is_cut_off, reports)):
        subject = "1 request is" if num_waiting == 1 else f"{num_waiting} requests are"
        return f"{subject} waiting for a response."
    if num_waiting or any(report.rate_per_s for report in reports):
        return "Requests are arriving, but none has been reported lately."
    if any(map(_is_cut_off, reports)):
        return "No requests are arriving."
    return f"No requests in the last {RECENT_S:.0f} s."


def _describe_serving(recent: Sequence[Request], policies: Mapping[str, ModelPolicy]) -> str:
    """Describe the requests of the latest reports."""
    latest = [each for each in recent if each.at_s > recent[0].at_s - STEP_S]
    answered = [each for each in latest if each.ended.status in ANSWERED]
    if 2 * len(answered) < len(latest):
        return "Most requests are failing."

    choices = [
        describe_reported(each.ended.decision, policies, is_on_neighbour=each.is_on_neighbour)
        for each in answered
        if each.ended.decision
    ]
    if not choices:
        return "Serving reused responses."

    place, is_everywhere = _find_usual([each.place for each in choices])
    detail, is_always = _find_usual([each.detail for each in choices if each.place == place])
    where = f"on the {place}" if is_everywhere else f"mainly on the {place}"
    how = f" with {detail}" if is_always else f", most often with {detail}"
    is_mostly_late = 2 * sum(each.ended.status == "ok" for each in latest) < len(latest)
    misses = " Most requests miss the SLO." if is_mostly_late else ""
    return f"Serving {where}{how}.{misses}"


def _find_usual(texts: Sequence[str]) -> tuple[str, bool]:
    """The most frequent text, and whether it is the only one."""
    counts = Counter(texts)
    return max(counts, key=counts.__getitem__), len(counts) == 1
