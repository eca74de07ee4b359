"""Nodes that run already, given by their addresses: checks before a measurement, and episodes on them."""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from drlctl.envs.live.system import LiveSystem
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import BackgroundConfig
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.errors import InvalidConfig, InvalidInput, PeerLost, UnknownModel
from drlctl.runtime.messages import TIERS, Decision, FitJob, StartEpisode, StatusReport, Tier
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.protocol.identity import other_version_text
from drlctl.runtime.topology import LinkConfig, without_emulation
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context, is_local

NUM_ROUND_TRIPS = 9


class RemoteNodes(msgspec.Struct, frozen=True, kw_only=True):
    """Running nodes that have passed the checks of `find_nodes`."""

    addresses: dict[str, str]
    """By tier."""
    notices: tuple[str, ...]
    """What a reader of results from these nodes must know, a line each."""

    def system(self, scenario: Scenario, profile: Profile, split: str = "test", *, waits: bool = False) -> LiveSystem:
        """A system that sends the scenario's requests to the device, as one client among others.  Raises PeerLost if a node is gone."""
        device = self.addresses["device"]
        model_dir = ensure_model(scenario.model)
        with Context() as context, Session(context, device) as session:
            _check_reaches_cloud(session.status())
        manifest = load_manifest(model_dir)
        examples = load_sample(model_dir, split)
        return LiveSystem(scenario, device, "", manifest, examples, profile=profile, is_guest=True, waits=waits)


def on_running_nodes(scenario: Scenario) -> Scenario:
    """The scenario of `as_guest`, without emulation.  Raises InvalidConfig if it names nodes."""
    scenario.check_usual_nodes("a profile of running nodes")
    real = LinkConfig(emulated=False)
    topology = replace(without_emulation(scenario.topology), stretch=1.0).with_links(lambda *_: real)
    return as_guest(replace(scenario, topology=topology))


def as_guest(scenario: Scenario) -> Scenario:
    """The scenario with one device, and without what only nodes of its own can have: background load and a training job."""
    topology = replace(scenario.topology, num_devices=1, devices={})
    evaluation = replace(scenario.evaluation, keep_awake=bool(scenario.evaluation.keep_awake))  # it can take time from services here
    background = BackgroundConfig(variant=scenario.background.variant)
    return replace(scenario, topology=topology, evaluation=evaluation, background=background, job=None, fit=FitJob())


def find_nodes(addresses: Sequence[str], scenario: Scenario, *, profile: Profile | None = None) -> RemoteNodes:
    """Check that the nodes at these addresses, in any order, serve the scenario's model to this host's key.

    With their `profile` only the device is needed.  To measure one, so are its edge, its cloud and the right to time stages on all three.
    Raises PeerLost for a node that does not answer, NotAllowed for a missing role, UnknownModel for another model or version, InvalidInput
    for wrong tiers, and InvalidConfig if this host is too far from the device to decide in time.
    """
    found = dict[str, str]()
    reports = dict[str, StatusReport]()
    with Context() as context:
        for address in addresses:
            with Session(context, address) as session:
                report = session.status()
            if report.tier in found:
                raise InvalidInput(f"expected one {report.tier}, got {found[report.tier]} and {address}; leave one out")
            if scenario.model not in report.models:
                raise UnknownModel(
                    f"the {report.tier} {report.name!r} serves {', '.join(report.models)}, but the requests are for {scenario.model!r};"
                    " start the node with this scenario, or measure its model with `drlctl profile --model`"
                )
            found[report.tier] = address
            reports[report.tier] = report
        needed: Sequence[Tier] = TIERS if profile is None else TIERS[:1]
        if missing := [tier for tier in needed if tier not in found]:
            raise InvalidInput(f"got addresses of {' and '.join(found)} only; add an --address for the {' and the '.join(missing)}")
        _check_reaches_cloud(reports["device"])
        if profile is None and sum(edge.state == "in use" for edge in reports["device"].edges) > 1:
            raise InvalidInput("a profile measures one edge, but the device uses several; start it with topology.routing = 'home' for that")
        model_dir = ensure_model(scenario.model)
        manifest = load_manifest(model_dir)
        check_versions(manifest, reports["device"])
        variant = min(manifest.variants)
        notices = [_describe(reports[tier], profile) for tier in TIERS if tier in reports]
        with Session(context, found["device"]) as device:
            in_cloud = Decision(model=manifest.model, variant=variant, cuts=(0, 0), exit=0)
            device.send(StartEpisode(seed=0, starts_in_s=0.0, is_guest=True))
            device.infer_tensors(manifest.model, load_sample(model_dir, "test").sent(0), 60.0, in_cloud, fresh=True)
            notices += _distance_notice(device, scenario.topology.decision_budget_s)
        for tier in needed:
            with Session(context, found[tier]) as session:
                if session.status().counters.get("requests") == reports[tier].counters.get("requests"):
                    raise InvalidInput(f"requests of the device do not reach the {tier} at {found[tier]}; give the one that it uses")
    return RemoteNodes(addresses=found, notices=tuple(notices))


def check_versions(own: Manifest, device: StatusReport) -> None:
    """Raise UnknownModel if the device or a node above it has another version of the model than this host."""
    for node in device.telemetry:
        version = node.versions.get(own.model, own.version)
        if version != own.version:
            raise UnknownModel(other_version_text(f"the {node.tier}", own.model, version, own.version))


def _check_reaches_cloud(device: StatusReport) -> None:
    if len(device.telemetry) < len(TIERS):
        raise PeerLost(
            f"the device {device.name!r} does not reach the {TIERS[len(device.telemetry)]}; start it, and check --upstream and the keys"
        )


def _describe(report: StatusReport, profile: Profile | None) -> str:
    before = profile.machines.get(report.tier) if profile is not None else None
    change = f"; the profile is of ANOTHER machine: {before.describe()}" if before and before.processor != report.processor else ""
    emulation = "; its speed or its link is EMULATED" if report.emulated else ""
    return f"{report.tier}: running node {report.name!r} on {report.host} ({report.processor}){emulation}{change}"


def _distance_notice(device: Session, budget_s: float) -> list[str]:
    """A line about the way to a device that may be on another host.  Raises InvalidConfig if decisions from here would be late."""
    if is_local(device.address):
        return []
    times_s = []
    for _ in range(NUM_ROUND_TRIPS):
        began_s = time.perf_counter()
        device.status()
        times_s.append(time.perf_counter() - began_s)
    if min(times_s) > budget_s:
        raise InvalidConfig(
            f"a round trip to the device takes {min(times_s) * 1e3:.0f} ms, but it waits only {budget_s * 1e3:g} ms for a decision;"
            " run this command nearer to it, or raise topology.decision_budget_s here and there"
        )
    return [
        f"latencies include the way of inputs and decisions to the device; a round trip takes {statistics.median(times_s) * 1e3:.1f} ms"
    ]
