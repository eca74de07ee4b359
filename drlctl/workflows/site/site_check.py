"""Check the simulation of a site against the recording from which it was fitted.

A recording can span several releases. Each policy in it is simulated with the SLO that it had, and
counts by its share of the recorded requests. runtime/profiling/reproduction.py has the tolerances.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.own_policies import find_heuristic, import_policies
from drlctl.agents.policy import Policy
from drlctl.controller.recorder import Recorded
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.scenario import Scenario
from drlctl.experiments.compare.simulated_episodes import choose_simulator, simulate
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.host.progress import Progress, divide_progress
from drlctl.runtime.profiling.reproduction import ADVICE, Reproduction, forbids_verdict
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.site.measured_site import MeasuredSite
from drlctl.workflows.site.recorded_scenario import count_reported

FIRST_SEED = 970_000
"""Seed of the first episode. No training, tuning or evaluation uses these episodes."""
NUM_EPISODES = {"compiled": 96, "event-driven": 16}
"""Simulator -> the number of its episodes, which the recording's policies share."""
FEWEST_EPISODES = 2
"""A policy needs so many episodes for their variance."""
STEP = "checking the simulation against the recording"


class _Period(NamedTuple):
    """The recorded requests that one policy has decided, and how to simulate them."""

    requests: list[Recorded]
    scenario: Scenario
    policy: Policy


class _Means(NamedTuple):
    """The results of a period's simulated episodes."""

    on_time_fraction: float
    variance: float
    """The squared standard error of that fraction."""
    latency_s: float


def check_site(
    site: MeasuredSite,
    as_recorded: MeasuredSite,
    own_policies: Sequence[str] | None,
    progress: Progress,
) -> MeasuredSite:
    """The site with the result of the check in its profile, or with a notice that there is none.

    `as_recorded`: the same site without the user's settings. `own_policies`: the names among
    which `find_code` looks for custom policies; None loads none.
    """
    reproduction = None
    reason = "there is no recording"
    if as_recorded.is_recorded:
        reproduction = _measure_reproduction(as_recorded, own_policies, progress)
        reason = "a custom policy decided the recorded requests"
    if reproduction is None:
        notice = f"the simulation is UNCHECKED, because {reason}"
        return site._replace(notices=[*site.notices, notice])

    profile = replace(site.pair.profile, reproduction=reproduction)
    return site._replace(pair=site.pair._replace(profile=profile))


def require_reproduction(site: MeasuredSite, consequence: str) -> None:
    """Raise DrlctlError with this consequence if the site's simulation has failed its check."""
    if forbids_verdict(site.pair.profile.reproduction):
        raise DrlctlError(
            f"{consequence}, because the simulation does not reproduce the recording; {ADVICE}"
        )


def find_code(policy_spec: str, names: Sequence[str]) -> str | None:
    """The name or file on this host of the policy that a release calls `policy_spec`, if any.

    A release has only the name and the hash of a file. So the file must be among `names`, or in the
    current folder.
    """
    name = policy_spec.rpartition("@")[0] or policy_spec
    is_here = name == policy_spec or Path(name.partition(":")[0]).is_file()
    targets = [*names, name] if is_here else names
    return next((target for target in targets if identify_code(target) == policy_spec), None)


def _measure_reproduction(
    site: MeasuredSite, own_policies: Sequence[str] | None, progress: Progress
) -> Reproduction | None:
    """Simulate the policies that decided the recorded requests, and compare the results.

    The result is None if most requests had a custom policy that cannot be loaded.
    """
    progress(STEP, 0.0)
    periods = _list_periods(site, own_policies)
    requests = [request for period in periods for request in period.requests]
    ended = [request.ended for request in requests]
    if 2 * len(ended) < sum(len(device.requests) for device in site.devices):
        return None

    shares = np.array([len(period.requests) for period in periods]) / len(ended)
    simulated = [
        _simulate_period(site, period, share, part)
        for (period, part), share in zip(divide_progress(progress, periods), shares, strict=True)
    ]
    on_time_fractions, variances, latencies_s = np.array(simulated).T

    is_on_time = np.array([one.status == "ok" for one in ended])
    deadlines_s = np.array([one.deadline_s for one in ended])
    recorded_s = np.where(is_on_time, [one.latency_s for one in ended], deadlines_s)
    # A request and its stand-ins are one observation, with the weight of them all.
    weights = np.array([1 + request.num_omitted for request in requests])
    recorded_variance = weights @ (is_on_time - is_on_time.mean()) ** 2 / len(ended) ** 2
    return Reproduction(
        num_requests=count_reported(requests),
        recorded_on_time_fraction=float(is_on_time.mean()),
        simulated_on_time_fraction=float(shares @ on_time_fractions),
        sampling_error=2 * math.sqrt(recorded_variance + shares**2 @ variances),
        recorded_latency_s=float(recorded_s.mean()),
        simulated_latency_s=float(shares @ latencies_s),
        deadline_s=float(deadlines_s.mean()),
    )


def _list_periods(site: MeasuredSite, own_policies: Sequence[str] | None) -> list[_Period]:
    """A period for each policy in the recording that can be simulated."""
    groups: dict[tuple[str, bool], list[Recorded]] = defaultdict(list)
    for device in site.devices:
        for request in device.requests:
            groups[request.digest, request.reason == "drift"].append(request)

    periods = []
    whole = site.scenario_for_verdicts
    for (digest, has_drifted), requests in groups.items():
        deadline_s = float(np.clip(median(one.ended.deadline_s for one in requests), 1e-3, 60.0))
        is_soft = whole.workload.soft_slo and deadline_s < whole.workload.timeout_s
        workload = replace(whole.workload, deadline_s=deadline_s, soft_slo=is_soft)
        scenario = replace(whole, workload=workload)
        released = _find_released(site, digest)
        if has_drifted:
            released = released._replace(policy_spec="queue-price")
        if (policy := _make_policy(site, scenario, released, own_policies)) is not None:
            periods.append(_Period(requests, scenario, policy))
    return periods


def _find_released(site: MeasuredSite, digest: str) -> ModelPolicy:
    """The policy with this digest, or the one in use if the site no longer keeps it."""
    releases = ReleaseFolder(site.folder)
    model = site.policy.cost_model.model
    if digest != site.policy.digest:
        for stored in releases.read_intact(releases.numbers()):
            released = stored.release.policies.get(model)
            if released is not None and released.digest == digest:
                return releases.policy(stored.release, model)
    return site.policy


def _make_policy(
    site: MeasuredSite,
    scenario: Scenario,
    released: ModelPolicy,
    own_policies: Sequence[str] | None,
) -> Policy | None:
    """A released policy for the simulator; None for a custom one that cannot be loaded."""
    bundle = site.fit_bundle(released.bundle)
    if not released.policy_spec:
        return BundlePolicy(bundle)

    factory = find_heuristic(released.policy_spec)
    if factory is None:
        name = None if own_policies is None else find_code(released.policy_spec, own_policies)
        if name is None:
            return None
        factory = import_policies([name])[name]
    return factory(build_cost_model(site.pair.profile, scenario), bundle.manifest.cost_model)


def _simulate_period(
    site: MeasuredSite, period: _Period, share: float, progress: Progress
) -> _Means:
    _, scenario, policy = period
    profile = site.pair.profile
    num_in_all = scenario.scale_episodes(NUM_EPISODES[choose_simulator(scenario, [policy])])
    num_episodes = max(FEWEST_EPISODES, round(share * num_in_all))
    simulated = simulate(
        scenario,
        profile,
        {"": [policy]},
        range(FIRST_SEED, FIRST_SEED + num_episodes),
        QueuePrice(build_cost_model(profile, scenario)),
        progress=lambda _, done: progress(STEP, done),
    )

    columns = simulated.results[""].columns
    is_on_time = columns["miss"][0] == 0
    latencies_s = np.where(is_on_time, columns["latency_s"][0], scenario.workload.deadline_s)
    by_episode = is_on_time.mean(axis=1)
    return _Means(by_episode.mean(), by_episode.var(ddof=1) / num_episodes, latencies_s.mean())
