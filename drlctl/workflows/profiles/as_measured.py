"""Scenario and profile of a running system, from a model's reference profile and the recorded requests.

They describe one device.  The others count as load on the edge, and fit the trained policy to their own speeds.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.agents.learned.bundle import BundleManifest
from drlctl.envs.cost.speeds import TierSpeed, profile_at_speeds
from drlctl.envs.pairing import Pair
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig
from drlctl.runtime.artifacts.losses import DEFAULT_ALLOWANCE, Allowance
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.topology import Topology
from drlctl.serving.controller.recorder import Recorded
from drlctl.serving.generalist import within_profile
from drlctl.workflows.profiles.refit import gaps_s, refit

FEWEST_REQUESTS = 100
"""They give the mean arrival rate to about a tenth."""
STALE_S = 24 * 3600.0
"""A device does not count if its last request is so much older than that of another."""
REQUESTS_IN_WINDOW = 8
"""Bursts are looked for in windows that have so many requests on average."""
BURSTY = 2.0
"""Variance over mean of the requests in a window from which there are bursts.  It is 1 for a Poisson process."""
LONGEST_DEADLINE_S, SHORTEST_DEADLINE_S = 60.0, 1e-3
LARGEST_INPUT_BYTES = 1 << 28


class TooFewRequests(InvalidInput):
    """The recorded requests do not describe the system yet."""


def typical_device(devices: Sequence[Sequence[Recorded]], version: str, fewest: int = FEWEST_REQUESTS) -> list[Recorded]:
    """The requests to this version of the model, of the device with the median speed.  So no single device decides what is trained for.

    Raises TooFewRequests, which says what is missing, unless a device has had `fewest` requests while it reached an edge.
    """
    of_version = [found for each in devices if (found := [request for request in each if request.observation.version == version])]
    newest_s = max((each[-1].at_s for each in of_version), default=0.0)
    recent = [each for each in of_version if each[-1].at_s >= newest_s - STALE_S]
    usable = [each for each in recent if sum("device" in one.speeds and "edge" in one.speeds for one in each) >= fewest]
    if usable:
        return sorted(usable, key=lambda each: _median_speeds(each)["device"].speed.slowdown)[len(usable) // 2]
    most = max(map(len, recent), default=0)
    if most >= fewest:
        raise TooFewRequests(
            f"no device has had {fewest} requests while it reached a server, so there is nothing to decide; `drlctl status` shows whether"
            " a server has joined and is reached"
        )
    raise TooFewRequests(
        f"the controller has seen too little: {most} requests of one device to version {version} of the model, and training needs {fewest};"
        " let your application run, and try again"
    )


def as_measured(reference: Profile, in_use: BundleManifest, requests: Sequence[Recorded], allowance: Allowance = DEFAULT_ALLOWANCE) -> Pair:
    """The system that one device's requests have met, with the name, the objective and the energy model of the policy in use.

    `requests` are from `typical_device`.  Raises InvalidConfig for measurements that no scenario can have.
    """
    speeds = _median_speeds(requests)
    has_cloud = 2 * sum("cloud" in request.speeds for request in requests) > len(requests)
    profile = profile_at_speeds(_with_inputs(reference, requests), {"cloud": speeds["edge"], **speeds})
    given = in_use.cost_model
    scenario = Scenario(
        name=in_use.provenance.scenario,
        description=f"What {len(requests)} requests of {requests[-1].device} have met",
        topology=Topology(compute_power=given.compute_power, radio_power=given.radio_power),
        workload=replace(_workload(requests), max_changed_answers=allowance.share, allow_lossy=allowance.techniques),
        background=BackgroundConfig(variant=profile.full_variant),
        objective=given.objective,
    )
    return refit(Pair(within_profile(scenario, profile), replace(profile, has_cloud=has_cloud)), requests)


def _median_speeds(requests: Sequence[Recorded]) -> dict[Tier, TierSpeed]:
    seen = {tier: [request.speeds[tier] for request in requests if tier in request.speeds] for tier in TIERS}
    return {tier: sorted(each, key=lambda one: one.speed.slowdown)[len(each) // 2] for tier, each in seen.items() if each}


def _with_inputs(profile: Profile, requests: Sequence[Recorded]) -> Profile:
    """The examples get the sizes of the requests' pictures.  If most of those are pixels, none is decoded."""
    files = profile.files
    sizes = [min(size, LARGEST_INPUT_BYTES) for one in requests if (size := one.observation.file_bytes or one.observation.tensor_bytes)]
    if files is None or not sizes:
        return profile
    if 2 * sum(bool(request.observation.tensor_bytes) for request in requests) > len(sizes):
        files = files.slowed(dict.fromkeys(TIERS, 0.0))
    rng = np.random.default_rng(0)
    answers = profile.variants[profile.full_variant].correct
    num_bytes = {split: tuple(rng.choice(sizes, len(exits[-1])).tolist()) for split, exits in answers.items()}
    return replace(profile, files=replace(files, num_bytes=num_bytes))


def _workload(requests: Sequence[Recorded]) -> WorkloadConfig:
    """The median deadline, and calm periods and bursts as the requests had them."""
    deadline_s = statistics.median(request.ended.deadline_s for request in requests)
    steady = WorkloadConfig(
        num_requests=min(len(requests), WorkloadConfig().num_requests),
        deadline_s=min(max(deadline_s, SHORTEST_DEADLINE_S), LONGEST_DEADLINE_S),
        max_similarity=statistics.median_low(request.observation.max_similarity for request in requests),
    )
    at_s = np.cumsum(gaps_s(requests))
    num_windows = len(at_s) // REQUESTS_IN_WINDOW
    if num_windows < 2 or at_s[-1] <= 0:
        return steady
    counts, _ = np.histogram(at_s, num_windows, (0.0, at_s[-1]))
    is_burst = counts > counts.mean() + math.sqrt(counts.mean())
    if counts.var() < BURSTY * counts.mean() or not is_burst.any():
        return steady
    window_s = float(at_s[-1]) / num_windows
    num_bursts = sum(bool(key) for key, _ in itertools.groupby(is_burst))
    return replace(
        steady,
        rate_per_s=max(float(counts[~is_burst].mean()), 0.1) / window_s,
        burst_rate_per_s=float(counts[is_burst].mean()) / window_s,
        calm_s=window_s * int((~is_burst).sum()) / num_bursts,
        burst_s=window_s * int(is_burst.sum()) / num_bursts,
    )
