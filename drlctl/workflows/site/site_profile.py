"""Fit a model's profile to a site.

`fit_site_scenario` (training/measured_site.py) passes the recorded requests of one device.

The start is the reference profile, which describes the model on this host. `fit_to_requests` gives
it the sizes of the real inputs, scales its times to the speeds that the nodes have reported, and
corrects speeds, links and overheads by the requests' measured times.

Any device can report anything, so each figure is a median, a trimmed mean, or clipped.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from statistics import median, median_low

import numpy as np
from msgspec.structs import replace

from drlctl.agents.device.pretrained import restrict_to_profile
from drlctl.controller.recorder import Recorded
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.comparison import RequestComparer
from drlctl.envs.cost.speeds import TierSpeed, fit_profile_to_speeds
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.calibration import FEWEST_SAMPLES, fit_speeds_and_links
from drlctl.runtime.core.latency import STALL_S
from drlctl.runtime.inference.speed import slow_down
from drlctl.runtime.messages import ANSWERED, TIERS
from drlctl.runtime.profiling.profile import Profile, SpeedTrace
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S
from drlctl.workflows.site.recorded_scenario import Timeline, is_served

LARGEST_INPUT_BYTES = 1 << 28
MOST_STEPS = 1000
LARGEST_TIME_FACTOR = 30.0


def fit_to_requests(
    reference: Profile, site_config: Scenario, requests: Sequence[Recorded]
) -> Profile:
    """Fit a reference profile to the requests of one device.

    The result has the machines, links, inputs and overheads that those requests have met.

    Some requests must have the speeds of the device and of an edge. Without a cloud, the edge's
    speed stands in for that tier.
    """
    speeds = {}
    memory_bytes = {}
    for tier in TIERS:
        if reached := [request for request in requests if tier in request.speeds]:
            reported = [request.speeds[tier] for request in reached]
            speeds[tier] = sorted(reported, key=lambda one: one.speed.slowdown)[len(reached) // 2]
            memory_bytes[tier] = max(
                0, median_low(request.memory_bytes.get(tier, 0) for request in reached)
            )

    profile = fit_profile_to_speeds(
        _fit_inputs(reference, requests), {"cloud": speeds["edge"], **speeds}
    )
    profile = fit_speeds_and_links(
        profile,
        restrict_to_profile(site_config, profile),
        [(one.observation, one.ended) for one in requests],
    )
    profile = _fit_input_scale(profile, median(one.observation.input_scale for one in requests))
    response_bytes = median_low(one.observation.response_bytes for one in requests)
    # A request has the speeds of the tiers that its device reached. The cloud counts if the last
    # request has it, or most do.
    num_with_cloud = sum("cloud" in request.speeds for request in requests)
    has_cloud = "cloud" in requests[-1].speeds or 2 * num_with_cloud > len(requests)
    return replace(
        _fit_overheads(profile, site_config, requests),
        scenario=site_config.name,
        machines={
            tier: replace(profile.machines[tier], emulated=site_config.topology.tier(tier).emulated)
            for tier in TIERS
        },
        memory_bytes=memory_bytes,
        result_bytes=min(response_bytes, LARGEST_INPUT_BYTES) or profile.result_bytes,
        has_cloud=has_cloud,
        of_running_nodes=True,
    )


def trace_speeds(profile: Profile, scenario: Scenario, device: Timeline) -> SpeedTrace:
    """The variation of a fitted profile's speeds, with a step for each recent request of a device.

    A tier keeps the speed of the last request that it computed. A server that lets all offloads
    fail takes a whole deadline for each.
    """
    comparer = RequestComparer(build_cost_model(profile, scenario))
    # The profile's times include it.
    usual_scale = median(one.observation.input_scale for one in device.requests)
    deadline_s = scenario.workload.deadline_s
    too_slow = deadline_s / profile.variants[profile.full_variant].sum_whole_s("edge")
    factors: dict[str, float] = dict.fromkeys(TIERS, 1.0)
    steps = []
    for are_served, group in groupby(device.requests[-MOST_STEPS:], is_served):
        requests = list(group)
        stalled = (
            {"edge": too_slow}
            if not are_served and _shows_slow_server(requests, deadline_s)
            else {}
        )
        for request in requests:
            if request.ended.status in ANSWERED:
                for part, times in comparer.compare_stage_times(
                    request.observation, request.ended
                ).items():
                    factors[part] = usual_scale * times.measured_s / times.expected_s
            steps.append([stalled.get(tier, factors[tier]) for tier in TIERS])

    clipped = np.clip(steps, 1 / LARGEST_TIME_FACTOR, LARGEST_TIME_FACTOR).round(3)
    return SpeedTrace(tuple(map(tuple, clipped.tolist())), float(device.gaps_s.mean()))


def _shows_slow_server(unserved: Sequence[Recorded], deadline_s: float) -> bool:
    """Whether many of these requests were offloaded in vain, for longer than a deadline.

    An outage is in the link's trace instead.
    """
    connected = [
        one
        for one in unserved
        if one.observation.nodes[1].reachable and one.observation.links[0].overdue_s < STALL_S
    ]
    failed_at_s = [one.at_s for one in connected if one.ended.link_bytes[0]]
    return len(failed_at_s) > len(unserved) / 4 and failed_at_s[-1] - failed_at_s[0] > deadline_s


def _fit_inputs(profile: Profile, requests: Sequence[Recorded]) -> Profile:
    """Give the profile's examples the sizes of the requests' images.

    If most requests carried raw pixels, decoding takes no time.
    """
    files = profile.files
    sizes = [
        min(size, LARGEST_INPUT_BYTES)
        for one in requests
        if (size := one.observation.file_bytes or one.observation.tensor_bytes)
    ]
    if files is None or not sizes:
        return profile
    if 2 * sum(bool(request.observation.tensor_bytes) for request in requests) > len(sizes):
        files = files.scale_times(dict.fromkeys(TIERS, 0.0))

    rng = np.random.default_rng(0)
    # `correct` has an entry for each example, by split and exit. Only its lengths matter here.
    correct = profile.variants[profile.full_variant].correct
    num_bytes = {
        split: tuple(rng.choice(sizes, len(exits[-1])).tolist()) for split, exits in correct.items()
    }
    return replace(profile, files=replace(files, num_bytes=num_bytes))


def _fit_input_scale(profile: Profile, scale: float) -> Profile:
    """Simulated inputs have the typical size, so slower machines stand in for larger inputs.

    A device refits a policy to its speeds.
    """
    if scale == 1 or profile.speeds is None:
        return profile
    speeds = zip(TIERS, profile.speeds, strict=True)
    slowed = {
        tier: TierSpeed(slow_down(speed, scale), profile.machines[tier].cores.number)
        for tier, speed in speeds
    }
    return fit_profile_to_speeds(profile, slowed)


def _fit_overheads(
    profile: Profile, site_config: Scenario, requests: Sequence[Recorded]
) -> Profile:
    """The profile with the overheads that the requests show.

    The overhead of a link is the time of a transfer that its rate and delay do not explain, for a
    request that had the link to itself.

    The usual overhead stays with too few requests, and on an emulated link, to which the simulators
    add the described jitter themselves. `base_s` is the part of a request's latency that no tier or
    link accounts for.
    """
    answered = [
        request
        for request in requests
        if request.ended.status in ANSWERED and request.ended.is_comparable
    ]
    unexplained_s = {
        "base_s": [request.ended.latency_s - sum(request.ended.parts_s) for request in answered]
    }
    real_links = []
    for index, name in enumerate(("uplink", "wan")):
        if getattr(site_config.topology, name).emulated:
            continue
        real_links.append(name)
        for request in answered:
            view = request.observation.links[index]
            # It used the link, and found it empty.
            if request.ended.link_bytes[index] and not view.outstanding_bytes:
                sending_s = request.ended.link_bytes[index] / max(
                    view.rate_bytes_per_s, FLOOR_BYTES_PER_S
                )
                sending_s += view.expect_response_s(request.observation.response_bytes)
                unexplained_s.setdefault(f"{name}_s", []).append(
                    request.ended.transfer_s[index] - sending_s - 2 * view.delay_s
                )

    fitted_s = {
        name: max(0.0, median(times_s))
        for name, times_s in unexplained_s.items()
        if len(times_s) >= FEWEST_SAMPLES
    }
    return replace(
        profile, overheads=replace(profile.overheads, **fitted_s), real_links=tuple(real_links)
    )
