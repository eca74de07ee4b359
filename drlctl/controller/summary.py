"""The summary of a controller's devices for `drlctl status`: totals, routes, and the devices with the worst faults or drift."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from msgspec import msgpack
from msgspec.structs import replace

from drlctl.controller.history import Request
from drlctl.controller.supervisor import Supervisor
from drlctl.monitoring.route_map import route_map
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.messages import ControllerReport
from drlctl.runtime.messages.route_map import RouteMap
from drlctl.site.registry import Registry

REPORTED_DEVICES = 8
"""Most drifting or troubled devices that `drlctl status` is told about.  /status has all."""
MAX_ROUTES_BYTES = 24 * 1024
"""A map of routes must fit into the report.  Only very long names make it larger than this."""


def troubles_of(supervisor: Supervisor, registry: Registry) -> dict[str, str]:
    """Name of a node -> what is wrong with it."""
    heard = {report.name for report in supervisor.holdings.reports}
    absent = [machine.name for machine in registry.machines if machine.name not in heard]
    return dict.fromkeys(absent, "has joined, but does not report to the controller") | supervisor.troubles


def routes_of(supervisor: Supervisor, requests: Iterable[Request]) -> RouteMap:
    """The routes of all devices, and where these requests went.  Any thread may call it."""
    sent = defaultdict[str, Counter[str]](Counter)
    for request in requests:
        sent[request.device][request.ended.route] += 1
    return route_map({device.name: device.report.routes for device in supervisor.devices.copy().values()}, sent)


def with_devices(report: ControllerReport, supervisor: Supervisor, registry: Registry, at_s: float) -> ControllerReport:
    """The report with the summary of the nodes added."""
    software = [(device.name, device.report.software) for device in supervisor.devices.values()]
    troubles = troubles_of(supervisor, registry)
    drifting = supervisor.drifting
    routes = routes_of(supervisor, supervisor.history.recent()[0])
    return replace(
        report,
        troubles=dict(list(troubles.items())[:REPORTED_DEVICES]),
        drift=dict(list(drifting.items())[:REPORTED_DEVICES]),
        device_software=dict([(name, version) for name, version in software if version != SOFTWARE_VERSION][:REPORTED_DEVICES]),
        rollout=supervisor.view,
        goals=supervisor.goals,
        num_devices=len(supervisor.devices),
        num_troubled=len(troubles),
        num_drifting=len(drifting),
        routes=routes if len(msgpack.encode(routes)) <= MAX_ROUTES_BYTES else RouteMap(),
        limits=supervisor.limits.sentences(at_s),
    )
