"""The summary of a controller's devices for `drlctl status`: totals, routes and problems."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from msgspec.structs import replace

from drlctl.controller.history import Request
from drlctl.controller.supervisor import Supervisor
from drlctl.monitoring.health import shorten_problems
from drlctl.monitoring.route_map import build_route_map
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.messages import ControllerReport
from drlctl.runtime.messages.health import MAX_ERROR_CHARS
from drlctl.runtime.messages.route_map import RouteMap
from drlctl.runtime.messages.verdict import summarise_verdicts

REPORTED_DEVICES = 8
"""Most devices whose software `drlctl status` is told about."""


def map_routes(supervisor: Supervisor, requests: Iterable[Request]) -> RouteMap:
    """The routes of all devices, and where these requests went. Any thread may call it."""
    sent = defaultdict[str, Counter[str]](Counter)
    for request in requests:
        sent[request.device][request.ended.route] += 1
    return build_route_map(
        {device.name: device.report.routes for device in supervisor.devices.copy().values()}, sent
    )


def add_devices(report: ControllerReport, supervisor: Supervisor, at_s: float) -> ControllerReport:
    """The report with the summary of the nodes added."""
    software = [(device.name, device.report.software) for device in supervisor.devices.values()]
    other_software = [(name, version) for name, version in software if version != SOFTWARE_VERSION]
    routes = map_routes(supervisor, supervisor.history.list_recent()[0])
    own = (
        (device.name, node)
        for device in supervisor.devices.values()
        for node in device.report.nodes[:1]
    )
    gaps = [
        (name, "; ".join(found)[:MAX_ERROR_CHARS])
        for name, node in own
        if (found := node.list_gaps())
    ]
    verdicts = {device.name: device.report.verdicts for device in supervisor.devices.values()}
    return replace(
        report,
        problems=shorten_problems(supervisor.find_problems(at_s)),
        device_software=dict(other_software[:REPORTED_DEVICES]),
        device_gaps=dict(gaps[:REPORTED_DEVICES]),
        num_with_gaps=len(gaps),
        rollout=supervisor.view,
        goals=supervisor.goals,
        verdicts=summarise_verdicts(verdicts),
        num_devices=len(supervisor.devices),
        routes=routes,
    )
