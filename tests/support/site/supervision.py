"""Releases and reports for tests of the controller's supervisor."""

from __future__ import annotations

from drlctl.controller.holdings import GATHER_S
from drlctl.controller.metrics import Metrics
from drlctl.controller.roster import Sender
from drlctl.controller.supervisor import Supervisor
from drlctl.releases.candidate import LoadedRelease
from drlctl.runtime.messages import (
    ControllerReport,
    DeviceReport,
    NodeReport,
    NodeTelemetry,
    ReleaseView,
)
from tests.support.policies.harness import heuristic_bundle, released

EMPTY_REPORT = DeviceReport(
    name="d", emulated=False, nodes=(NodeTelemetry(tier="device"),), links=(), ended=()
)
CONTROLLER_REPORT = ControllerReport(request_id=1, pid=1, stopping=False)


def release_of_version(name: str) -> LoadedRelease:
    """A new release whose model has this version."""
    return released(heuristic_bundle(made_at=name), version=name)


def number_of(loaded: LoadedRelease) -> int:
    return loaded.release.number


def start_supervisor(present: LoadedRelease) -> Supervisor:
    """A supervisor with this release, whose first tick was GATHER_S before time 0."""
    supervisor = Supervisor(present, Metrics(lambda: True))
    supervisor.tick(-GATHER_S)
    return supervisor


def hear(supervisor: Supervisor, at_s: float, **holding: LoadedRelease) -> None:
    """Each named node holds one release. Those whose names begin with `edge` are servers."""
    for name, loaded in holding.items():
        view = ReleaseView(present=number_of(loaded), held=(number_of(loaded),))
        if name.startswith("edge"):
            supervisor.read_node(
                Sender(name.encode()), NodeReport(name=name, tier="edge", release=view), at_s
            )
        else:
            supervisor.read(
                Sender(name.encode()),
                DeviceReport(name=name, emulated=False, nodes=(), links=(), ended=(), release=view),
                at_s,
            )
    supervisor.tick(at_s)
