"""Fit a scenario and a profile to one model of a site.

With them, the simulator imitates the site's machines, links and load.

`drlctl train`, `evaluate` and `profile` with --site begin with `fit_site_scenario`, which has these
steps:

1. Read the present release, the site's configuration, and the requests that the controller has
   recorded.
2. Choose the devices to simulate, and replay their arrivals. With too few requests, let the devices
   send probes instead.
3. Fit the profile to the requests of the usual device, which is the one with the median speed
   (profiles/site_profile.py).
4. Replay the nodes and links (profiles/recorded_scenario.py).
5. Add the work of other models and devices as background load.
6. Make the SLO soft, unless the recorded requests have hard deadlines of their own.

A `Timeline` has the recorded requests of one device to one model. A `ProfiledScenario` is a
scenario with its profile.
"""

from __future__ import annotations

import atexit
import contextlib
import math
import shutil
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import fmean, median_low
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.pretrained import measure_reference, restrict_to_profile
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.learned.bundle import Bundle
from drlctl.agents.learned.hardware import derive_hardware
from drlctl.agents.rollout import run_episode
from drlctl.controller.recorder import MAX_RECORDED_DEVICES, Recorded, read_by_device
from drlctl.envs.cost.action_set import hash_decisions
from drlctl.envs.cost.decisions import list_allowed_decisions
from drlctl.envs.cost.speeds import TierSpeed, fit_to_speeds, read_reported_speeds
from drlctl.envs.job_config import JobConfig
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import EvaluationConfig, Scenario, override_settings
from drlctl.envs.simulation.variation import scale_background
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.runtime.errors import InvalidInput, InvalidRelease, SystemFailure, describe_unknown_name
from drlctl.runtime.messages import TIERS, Decision
from drlctl.runtime.node.features.reports import summarise_outcome
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.profiling.profiler import complete_reference
from drlctl.site.devices import SiteDevice, ask_status
from drlctl.site.folder import get_measured_dir
from drlctl.site.members import read_members
from drlctl.site.releases import ReleaseFolder
from drlctl.site.site_config import read_limits, read_site_scenario
from drlctl.workflows.site.recorded_scenario import (
    Timeline,
    count_reported,
    leave_out_reuse,
    replay_arrivals,
    replay_topology,
    trace_uplink,
)
from drlctl.workflows.site.site_profile import fit_to_requests, trace_speeds

MOST_REQUESTS = 10_000
"""About what the recorder keeps of a device."""
MOST_SIMULATED_REQUESTS = 1000
"""Most requests of a device in a simulated episode, unless the user asks for more."""
FEWEST_REQUESTS = 100
"""Fewest requests of all devices together. They give the mean arrival rate to about a tenth."""
FEWEST_OF_DEVICE = 20
"""A device is simulated only if it reached an edge at so many of its recorded requests."""
STALE_S = 24 * 3600.0
"""A device does not count if its last request is so much older than that of another."""
QUIET_FACTOR = 10
"""A device whose requests are this many times rarer than usual counts only as load.

The reason is that an episode gives all devices equally many requests.
"""
LARGEST_LOAD = 3.0
"""The load of others counts as at most this many times the capacity of the edge."""
NUM_PROBES = 12
"""Number of requests to each tier that measure a device without recorded requests."""


class MeasuredSite(NamedTuple):
    """What training and evaluation need to know of one model of a site."""

    folder: Path
    pair: ProfiledScenario
    """The scenario and the profile that fit the site."""
    policy: ModelPolicy
    """The released policy."""
    reference: Profile
    """The model's profile on this host, before it is fitted to the site."""
    model_dir: Path
    devices: Sequence[Timeline]
    """The recorded requests of each device, in the order of the scenario's devices."""
    notices: Sequence[str]
    """What was found and what is left out, a line each."""
    scratch: Path
    """The folder with the scenario's traces, which ends with this process.

    `keep_scenario` copies them.
    """
    job: JobConfig
    """The configuration's [job]. `pair` has no job."""
    is_recorded: bool
    """Whether `devices` has the requests of applications, rather than probes."""

    @property
    def scenario_for_verdicts(self) -> Scenario:
        """The scenario with the episodes in which policies are compared.

        By default they cover the records twice, since empty queues at their start hide an overload.
        """
        scenario = self.pair.scenario
        num_requests = scenario.evaluation.num_requests
        if num_requests == EvaluationConfig().num_requests:
            num_covering = max(num_requests, 2 * len(self.devices[0].requests))
            num_requests = min(MOST_SIMULATED_REQUESTS, num_covering)
        evaluation = replace(scenario.evaluation, num_requests=num_requests)
        return adapt_for_evaluation(replace(scenario, evaluation=evaluation))

    def keep_allowed(self, bundle: Bundle) -> list[Decision]:
        """The bundle's decisions that keep to the site's limits on privacy and losses."""
        allowed = set(list_allowed_decisions(self.pair.profile, self.pair.scenario))
        return [
            decision for decision in bundle.manifest.cost_model.decisions if decision in allowed
        ]

    def fit_bundle(self, bundle: Bundle) -> Bundle:
        """Fit a bundle as a device would: keep the allowed actions, and follow the nodes' speeds.

        Raises InvalidBundle.
        """
        scenario, profile = self.pair
        bundle.check_model(scenario)
        bundle.check_version(profile.model_version)
        decisions = self.keep_allowed(bundle)
        measured = zip(TIERS, profile.speeds or (), strict=True)
        speeds = {
            tier: TierSpeed(speed, profile.machines[tier].cores.number) for tier, speed in measured
        }
        fitted = bundle.replace_cost_model(
            fit_to_speeds(bundle.manifest.cost_model.restrict(decisions), speeds)
        )
        return replace(
            fitted, manifest=replace(fitted.manifest, action_set_digest=hash_decisions(decisions))
        )

    @property
    def live_profile(self) -> Profile:
        """The profile for requests with the model's examples, which no application prepares."""
        profile = self.pair.profile
        base_s = min(profile.overheads.base_s, self.reference.overheads.base_s)
        profile = replace(profile, overheads=replace(profile.overheads, base_s=base_s))
        if self.reference.files is None or profile.speeds is None:
            return profile
        decoding = {
            tier: speed.decoding
            for tier, speed in zip(profile.machines, profile.speeds, strict=True)
        }
        return replace(profile, files=self.reference.files.scale_times(decoding))


def fit_site_scenario(
    site: Path,
    model: str = "",
    settings: Sequence[str] | None = None,
    *,
    only_connected: bool = False,
) -> MeasuredSite:
    """Fit a scenario to the recorded requests for a model, by default the site's first.

    With too few requests, the devices send probes.

    `settings` change that scenario, as in `override_settings`. `only_connected`: leave out the
    devices that do not answer now.
    Raises InvalidRelease without a site, InvalidInput for another model or if no device can be
    used, InvalidConfig and SystemFailure.
    """
    releases = ReleaseFolder(site)
    if not (number := releases.find_present()):
        raise InvalidRelease(
            f"{site} is no site with a release: run this on the controller's host, or name the"
            " site's folder after --site"
        )
    release = releases.read(number).release
    released = next((one for one in release.models if model in ("", one.model)), None)
    if released is None:
        raise InvalidInput(
            describe_unknown_name("model of the site", model, list(release.versions))
        )
    model_dir = releases.get_model_dir(released)
    described = read_site_scenario(site)
    wanted = override_settings(described, settings)
    reference = measure_reference(model_dir, wanted, release.policies[released.model].policy_spec)
    scenario = replace(
        leave_out_reuse(restrict_to_profile(wanted, reference)),
        background=replace(wanted.background, variant=reference.full_variant),
    )
    machines = read_members(site).machines
    device_names = [machine.name for machine in machines if machine.tier == "device"]
    recorded = read_timelines(site)
    notices = [*described.topology.describe_emulation(), *_describe_sharing(wanted)]
    scratch = Path(tempfile.mkdtemp(prefix="drlctl-"))
    atexit.register(shutil.rmtree, scratch, ignore_errors=True)

    devices = [
        one
        for one in recorded
        if one.name in device_names and one.requests[0].observation.model == released.model
    ]
    if only_connected:
        devices = [one for one in devices if _is_usable(site, one.name, notices)]
    devices = _choose_devices(devices, notices)
    is_recorded = bool(devices)
    if is_recorded:
        scenario = replace(scenario, workload=replay_arrivals(scenario.workload, devices, scratch))
    else:
        notices.append(
            f"the load is ASSUMED, because fewer than {FEWEST_REQUESTS} requests to this version"
            " are recorded"
        )
        usable = [
            name for name in device_names[:MAX_RECORDED_DEVICES] if _is_usable(site, name, notices)
        ]
        if not usable:
            problem = (
                "no device can be measured: let a device and an edge join, and see `drlctl status`"
            )
            raise InvalidInput("; ".join([problem, *notices]))
        devices = [
            _probe(site, name, ProfiledScenario(scenario, reference), model_dir) for name in usable
        ]

    usual = sorted(devices, key=lambda one: one.find_slowdown("device"))[len(devices) // 2]
    profile = fit_to_requests(
        complete_reference(reference, model_dir, None), scenario, usual.requests
    )
    profile = replace(profile, speed_trace=trace_speeds(profile, scenario, usual))
    if profile.speeds and (absent := profile.speeds[0].absent):
        notices.append(
            f"the device's time is a placeholder for {', '.join(absent)}, for which it has too"
            " little memory"
        )
    clouds = [machine.name for machine in machines if machine.tier == "cloud"]
    if not profile.has_cloud:
        scenario = replace(scenario, topology=replace(scenario.topology, cloud_uplink=None))
    scenario = replace(
        scenario, topology=replay_topology(scenario.topology, devices, usual, clouds, scratch)
    )
    load = _estimate_edge_load(recorded, devices, usual, profile, len(device_names))
    recorded_s = scenario.workload.deadline_s if is_recorded else None

    # The user's settings apply once more, so that they override what was fitted. The scenario has
    # no job, so its keys are left out.
    scenario = override_settings(
        replace(scenario, background=scale_background(scenario, profile, min(load, LARGEST_LOAD))),
        [setting for setting in settings or () if not setting.startswith("job")],
    )
    scenario = _choose_slo(scenario, releases, recorded_s)
    if leave_out_reuse(described) != described:
        notices.append("caches and frame filters are left out: every request is computed")
    notices[:0] = _describe(scenario, profile, devices, load)
    return MeasuredSite(
        site,
        ProfiledScenario(scenario, profile),
        releases.policy(release, released.model),
        reference,
        model_dir,
        devices,
        notices,
        scratch,
        wanted.job or JobConfig(),
        is_recorded,
    )


def read_timelines(site: Path) -> list[Timeline]:
    """The recent requests of each device to each model, in its released version.

    Raises InvalidRelease and OSError.
    """
    releases = ReleaseFolder(site)
    timelines = []
    for model, version in releases.read(releases.find_present()).release.versions.items():
        for requests in read_by_device(get_measured_dir(site), model, MOST_REQUESTS):
            of_version = [request for request in requests if request.observation.version == version]
            if len(of_version) > 1:
                timelines.append(Timeline(of_version))
    newest_s = max((one.requests[-1].at_s for one in timelines), default=0.0)
    return [one for one in timelines if one.requests[-1].at_s >= newest_s - STALE_S]


def _choose_slo(scenario: Scenario, releases: ReleaseFolder, recorded_s: float | None) -> Scenario:
    """The scenario with a soft SLO, unless the recorded requests have hard deadlines of their own.

    They have if their usual deadline, `recorded_s`, is the SLO of no release.
    """
    slos_s = (
        read_limits(stored.release.site_config).deadline_s
        for stored in releases.read_intact(releases.numbers())
    )
    if recorded_s is None or any(math.isclose(slo_s, recorded_s) for slo_s in slos_s):
        return scenario.soften_slo()
    return scenario


def _describe_sharing(scenario: Scenario) -> list[str]:
    if scenario.topology.neighbours:
        return ["the simulated devices do not share, although the site's devices do"]
    return []


def _choose_devices(recorded: Sequence[Timeline], notices: list[str]) -> list[Timeline]:
    """The devices that are simulated; none if there are too few requests."""

    def has_choice(request: Recorded) -> bool:
        """Whether the device could have offloaded: it reached an edge, and knew both speeds."""
        return (
            request.observation.nodes[1].reachable and {"device", "edge"} <= request.speeds.keys()
        )

    devices = [
        one
        for one in recorded
        if count_reported(filter(has_choice, one.requests)) >= FEWEST_OF_DEVICE
    ]
    if sum(count_reported(one.requests) for one in devices) < FEWEST_REQUESTS:
        return []
    gaps_s = {one: one.find_usual_gap_s() for one in devices}
    chosen = [one for one in devices if gaps_s[one] <= QUIET_FACTOR * median_low(gaps_s.values())]
    notices += [
        f"left out: device {one.name} has too few requests, and counts only as load"
        for one in recorded
        if one not in chosen
    ]
    return sorted(chosen, key=lambda one: one.name)


def _is_usable(site: Path, device: str, notices: list[str]) -> bool:
    """Whether a device answers, and knows its own speed and that of an edge.

    If not, `notices` gets the reason.
    """
    try:
        speeds = read_reported_speeds(ask_status(site, device).telemetry, "")
        if {"device", "edge"} <= speeds.keys():
            return True
        notices.append(f"left out: device {device} reaches no edge")
    except SystemFailure as exc:
        notices.append(f"left out: {exc}")
    return False


def _probe(site: Path, name: str, described: ProfiledScenario, model_dir: Path) -> Timeline:
    """Let a device send a light load to each tier that it reaches and may use.

    The controller records none of it.
    """
    scenario, reference = described
    nodes = ask_status(site, name).telemetry
    speeds = read_reported_speeds(nodes, reference.model_version)
    record = partial(
        Recorded,
        device=name,
        speeds=speeds,
        memory_bytes={node.tier: node.memory_bytes for node in nodes},
    )
    slowest_s = reference.host_full_model_s * max(one.speed.slowdown for one in speeds.values())
    rate_per_s = 1 / (0.1 + 2 * slowest_s)
    light = replace(
        scenario.workload,
        num_requests=NUM_PROBES,
        rate_per_s=rate_per_s,
        burst_rate_per_s=rate_per_s,
        deadline_s=60.0,
        soft_slo=False,
    )
    allowed = list_allowed_decisions(reference, scenario)

    # The list has the whole model on device, edge and cloud. `speeds` has only the tiers that the
    # device reaches.
    decisions = [
        decision
        for decision in reference.list_tier_decisions(reference.full_variant)[: len(speeds)]
        if decision in allowed
    ]
    if reference.full_variant in speeds["device"].speed.absent:
        decisions = [decision for decision in decisions if decision.cuts[0] == 0]

    requests = []
    pair = ProfiledScenario(replace(scenario, workload=light), reference)
    with contextlib.closing(SiteDevice(site, name, pair, model_dir, decisions)) as device:
        for decision in decisions:
            began_at_s = time.time()
            episode = run_episode(device, Static("probe", decision), 0)
            for outcome in episode.outcomes:
                if (choice := episode.choices.get(outcome.request_id)) is not None:
                    seen = choice.observation
                    requests.append(
                        record(
                            at_s=began_at_s + seen.at_s,
                            observation=seen,
                            ended=summarise_outcome(seen.request_id, outcome),
                        )
                    )

    if sum(request.observation.nodes[1].reachable for request in requests) < 2:
        raise SystemFailure(
            f"device {name} was too busy to be measured, or has lost its edge; see `drlctl status`,"
            " and try again"
        )
    return Timeline(requests)


def _estimate_edge_load(
    recorded: Sequence[Timeline],
    devices: Sequence[Timeline],
    usual: Timeline,
    profile: Profile,
    num_members: int,
) -> float:
    """The share of an edge that others than the simulated `devices` use."""
    num_cores = profile.machines["edge"].cores.number
    load = _estimate_other_load(recorded, devices, num_members) / num_cores

    # With one device, the load that the edge reports of others is in no record, so it is not
    # counted twice.
    if num_members == 1:
        load += fmean(
            min(request.observation.neighbours_load, LARGEST_LOAD) for request in usual.requests
        )
    return load


def _estimate_other_load(
    recorded: Sequence[Timeline], simulated: Sequence[Timeline], num_devices: int
) -> float:
    """Cores of edges that other models and devices keep busy.

    Devices beyond the recorder's limit count like the recorded ones.
    """
    num_unrecorded = max(0, num_devices - MAX_RECORDED_DEVICES)
    load = 0.0
    for one in recorded:
        # Its own load, and its share of the unrecorded devices.
        weight = (one not in simulated) + num_unrecorded / MAX_RECORDED_DEVICES
        # `busy_s[1]` is a request's computing time on the edge.
        load += (
            weight
            * sum(request.ended.busy_s[1] for request in one.requests)
            / float(one.gaps_s.sum())
        )
    return load


def _describe(
    scenario: Scenario, profile: Profile, devices: Sequence[Timeline], load: float
) -> list[str]:
    workload = scenario.workload
    lines = [
        f"{profile.model} on {len(devices)} device(s) and {scenario.topology.num_edges} edge(s)"
    ]
    lines += derive_hardware(scenario, profile).describe()
    for device in devices:
        if workload.arrivals and (link := trace_uplink([device])):
            num_reported = count_reported(device.requests)
            num_omitted = len(device.requests) - num_reported
            sampled = f" that stand in for {num_omitted} more" if num_omitted else ""
            lines.append(
                f"{device.name}: {num_reported} recorded requests{sampled},"
                f" {1 / device.gaps_s.mean():.3g} a second;"
                f" {fmean(one.ended.status == 'ok' for one in device.requests):.1%} on time;"
                f" without a server for {link.outage_share:.1%} of the time"
            )

    limit = "soft SLO" if workload.soft_slo else "hard deadline"
    lines.append(
        f"load: {compute_mean_rate_per_s(workload):.3g} requests/s of"
        f" {profile.input_bytes / 1e3:,.1f} kB; {limit} {workload.deadline_s:g} s; other models"
        f" and devices use {load:.0%} of an edge"
    )
    return lines
