"""What a controller tells `drlctl status` about its devices: totals, and the few in most trouble."""

from __future__ import annotations

from msgspec.structs import replace

from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.messages import ControllerReport
from drlctl.serving.controller.supervisor import Supervisor
from drlctl.serving.site.registry import Registry

REPORTED_DEVICES = 8
"""Most drifting or troubled devices that `drlctl status` is told about.  /status has all."""


def troubles_of(supervisor: Supervisor, registry: Registry | None) -> dict[str, str]:
    """Name of a node -> what is wrong with it."""
    heard = {report.name for report in supervisor.holdings.reports}
    absent = [machine.name for machine in registry.machines if machine.name not in heard] if registry is not None else []
    return dict.fromkeys(absent, "has joined, but does not report to the controller") | supervisor.troubles


def with_devices(report: ControllerReport, supervisor: Supervisor, registry: Registry | None, at_s: float) -> ControllerReport:
    """The report with the fields that tell about the nodes."""
    software = [(device.name, device.report.software) for device in supervisor.devices.values()]
    troubles = troubles_of(supervisor, registry)
    drifting = supervisor.drifting
    return replace(
        report,
        troubles=dict(list(troubles.items())[:REPORTED_DEVICES]),
        drift=dict(list(drifting.items())[:REPORTED_DEVICES]),
        device_software=dict([(name, version) for name, version in software if version != SOFTWARE_VERSION][:REPORTED_DEVICES]),
        rollout=supervisor.view,
        num_devices=len(supervisor.devices),
        num_troubled=len(troubles),
        num_drifting=len(drifting),
        limits=supervisor.limits.sentences(at_s),
    )
