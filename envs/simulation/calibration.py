"""Calibrates the simulators by fitting machine speeds and overheads to live requests.

The load is so light that requests hardly ever wait. Then the difference between live and simulated
latency is the overhead of processes, sockets and scheduling, which is about constant for each link.

`calibrate` takes these steps, and repeats them if the host disturbed the measurement:

1. Send requests to the live system, with device-only, edge-only and cloud-only decisions in turn.
2. Correct the speeds and links of the profile by what these requests have met
   (`fit_speeds_and_links`).
3. Replay the requests in the event-driven simulator without overheads. The differences give the
   overheads (`fit_overheads`).
4. Replay them with these overheads. The differences that remain are the `Residuals`.
"""

from __future__ import annotations

import itertools
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.comparison import RequestComparer
from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.cost.speeds import TierSpeed, fit_profile_to_speeds
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import System
from drlctl.envs.workload import BackgroundConfig
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.host.steal import LONG_S, StealMeter, is_disturbed
from drlctl.runtime.messages import TIERS, Decision, Ended, Observation, Outcome
from drlctl.runtime.messages.telemetry import MAX_MEASURED_VARIANTS, limit_slowdown
from drlctl.runtime.node.features.reports import summarise_outcome
from drlctl.runtime.profiling.profile import LinkProfile, Overheads, Profile
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S

NUM_REQUESTS = 72
FEWEST_SAMPLES = 6
"""Smallest number of requests from which a speed correction is fitted."""
RATE_PER_S = 8.0
USUAL_S = 0.1
"""Longest time of a request on the device for which RATE_PER_S is a light load."""
DEADLINE_S = 3.0
CALIBRATION_SEED = 424242
NUM_ATTEMPTS = 3
DISTURBED_FRACTION = 0.25
"""A measurement with a larger median relative error is repeated.

On an idle host it is a few percent.
"""
BUSY_FRACTION = 0.05
"""Median relative error above which `Residuals.describe_inaccuracy` warns."""


class Residuals(msgspec.Struct, frozen=True, kw_only=True):
    """Differences between the calibrated simulator and the live requests that it was fitted to."""

    num_requests: int
    median_abs_s: float
    median_abs_fraction: float
    modelled_joules: float = 0.0
    """Device energy of the live requests, from the energy model."""
    simulated_joules: float = 0.0
    """Device energy of the same requests in the calibrated simulator."""
    host_steal: float | None = None
    """Steal time during the live requests, as a share of CPU time.

    It is None if the system does not report it.
    """

    def describe_inaccuracy(self) -> list[str]:
        """Return a warning if the calibrated simulator is inaccurate, or else an empty list.

        That is usual on a busy machine.
        """
        if self.median_abs_fraction <= BUSY_FRACTION:
            return []
        return [
            (
                f"the calibrated simulator is off by {self.median_abs_fraction:.1%}: the machine"
                " was probably busy; repeat this on an idle machine for reliable results"
            )
        ]


def make_calibration_scenario(scenario: Scenario, profile: Profile | None = None) -> Scenario:
    """Return the scenario with a light load.

    It has no caches, tenants, privacy limit, background load, training job, heat or wake-up delay.
    If the model takes longer than `USUAL_S` on the device, there are fewer requests, at a lower
    rate.
    """
    stretch = 1.0
    fewest = 0
    if profile is not None:
        decisions = list_calibration_decisions(profile)
        info = profile.variants[decisions[0].variant]
        stretch = max(1.0, info.sum_whole_s("device") / USUAL_S)
        fewest = (FEWEST_SAMPLES + 2) * len(decisions)

    workload = replace(
        scenario.workload,
        num_requests=max(fewest, round(NUM_REQUESTS / stretch)),
        rate_per_s=RATE_PER_S / stretch,
        burst_rate_per_s=RATE_PER_S / stretch,
        deadline_s=DEADLINE_S * stretch,
        soft_slo=False,
        max_similarity=1.0,
    )
    topology = scenario.topology.strip_reuse().strip_sharing().strip_heat_and_wake_up()
    return replace(
        scenario, topology=topology, workload=workload, background=BackgroundConfig(), job=None
    )


def list_calibration_decisions(profile: Profile) -> tuple[Decision, ...]:
    """Device-only, edge-only and cloud-only with each variant, the slowest first.

    Emulated tiers need only the fastest variant.
    """
    variants = sorted(
        profile.variants, key=lambda name: -profile.variants[name].sum_whole_s("device")
    )
    if all(machine.emulated for machine in profile.machines.values()):
        variants = variants[-1:]
    return tuple(
        decision for variant in variants for decision in profile.list_tier_decisions(variant)
    )


def get_max_attempts(scenario: Scenario) -> int:
    """Largest number of measurements of a part of a profile.

    It is 1 if the scenario has `evaluation.max_repeats = 0`.
    """
    return min(NUM_ATTEMPTS, 1 + scenario.evaluation.max_repeats)


def calibrate(profile: Profile, scenario: Scenario, live: System) -> tuple[Profile, Residuals]:
    """Fit speeds and overheads to one episode on the live system.

    `live` must be a system of `make_calibration_scenario(scenario, profile)`.

    The measurement is repeated, up to `get_max_attempts` in all, if the overheads exceed the
    scenario's deadline, or if the steal time or the residuals are too large and it took less than
    `LONG_S`. The smallest overheads count, because a busy host only increases them.
    Raises SystemFailure if even these exceed the deadline.
    """
    deadline_s = scenario.workload.deadline_s
    attempts: list[tuple[Profile, Residuals]] = []
    while len(attempts) < get_max_attempts(scenario):
        began_s = time.perf_counter()
        calibrated, fit = _calibrate_once(profile, scenario, live)
        attempts.append((calibrated, fit))

        is_accurate = fit.median_abs_fraction <= DISTURBED_FRACTION
        undisturbed = is_accurate and not is_disturbed(fit.host_steal)
        is_long = time.perf_counter() - began_s > LONG_S
        if (undisturbed or is_long) and calibrated.overheads.base_s < deadline_s:
            return calibrated, fit

    calibrated, fit = min(attempts, key=lambda attempt: _sum_overheads_s(attempt[0].overheads))
    if calibrated.overheads.base_s >= deadline_s:
        raise SystemFailure(
            f"this host is too busy to measure: in {len(attempts)} attempt(s) the overhead of a"
            f" request was at least {calibrated.overheads.base_s:.2f} s, and the deadline is"
            f" {deadline_s:g} s; profile again when the host is idle"
        )
    return calibrated, fit


def _pair_answered(
    live: dict[int, Outcome], simulated: dict[int, Outcome]
) -> list[tuple[Outcome, Outcome]]:
    """The live and the simulated outcome of each request that got a response in both."""
    pairs = [
        (outcome, simulated[request_id])
        for request_id, outcome in live.items()
        if request_id in simulated
    ]
    return [(real, modelled) for real, modelled in pairs if real.status == modelled.status == "ok"]


def _sum_overheads_s(overheads: Overheads) -> float:
    return overheads.base_s + overheads.uplink_s + overheads.wan_s


def _calibrate_once(
    profile: Profile, scenario: Scenario, live: System
) -> tuple[Profile, Residuals]:
    """Take the four steps in this module's docstring."""
    meter = StealMeter()
    measured, observations = _measure(live, list_calibration_decisions(profile))
    steal = meter.fraction()

    light_load = make_calibration_scenario(scenario, profile)
    requests = [
        (seen, summarise_outcome(seen.request_id, measured[seen.request_id]))
        for seen in observations
    ]
    profile = fit_speeds_and_links(profile, light_load, requests)

    without_overheads = _simulate(replace(profile, overheads=Overheads()), light_load, measured)
    calibrated = replace(profile, overheads=fit_overheads(measured, without_overheads))

    residuals = compute_residuals(measured, _simulate(calibrated, light_load, measured))
    return calibrated, replace(residuals, host_steal=steal)


def fit_speeds_and_links(
    profile: Profile, scenario: Scenario, requests: Sequence[tuple[Observation, Ended]]
) -> Profile:
    """Fit the profile to the speeds and median link estimates that these requests have met.

    Emulated tiers keep their speeds.

    The nodes' own speeds need this correction: they report only notable changes, and measure in a
    loop with the weights in the cache. A variant with few requests gets the correction of all
    requests of its tier. A profile that names no speeds stays as it is.
    """
    if profile.speeds is None:
        return profile

    ratios = _collect_time_ratios(profile, scenario, requests)
    speeds = {}
    for tier, speed in zip(TIERS, profile.speeds, strict=True):
        machine = profile.machines[tier]
        if machine.emulated:
            continue

        usual = _average_ratios(ratios[tier, ""], 1.0)
        of_any_work = _average_ratios(ratios[tier, None], 1.0)
        # The full variant comes first, so that it is kept if there are too many.
        slowdowns = {
            name: speed.get_slowdown(name) * _average_ratios(ratios[tier, name], usual)
            for name in (profile.full_variant, *profile.variants)
        }
        limited = tuple((name, limit_slowdown(slowdown)) for name, slowdown in slowdowns.items())
        corrected = replace(
            speed,
            slowdowns=limited[:MAX_MEASURED_VARIANTS],
            decoding=limit_slowdown(speed.decoding * of_any_work),
        )
        speeds[tier] = TierSpeed(corrected, machine.cores.number)

    observations = [observation for observation, _ in requests]
    return _fit_links(fit_profile_to_speeds(profile, speeds), observations)


def _collect_time_ratios(
    profile: Profile, scenario: Scenario, requests: Sequence[tuple[Observation, Ended]]
) -> defaultdict[tuple[str, str | None], list[float]]:
    """The ratios of measured to expected times, by part of the system and variant.

    The variant "" collects the requests of all variants. None also has those that the part has
    only encoded or forwarded.
    """
    decisions = list_valid_decisions(profile, scenario.techniques)
    comparer = RequestComparer(build_cost_model(profile, scenario, decisions))

    ratios: defaultdict[tuple[str, str | None], list[float]] = defaultdict(list)
    for observation, ended in requests:
        if ended.status != "ok" or ended.decision is None:
            continue
        for part, times in comparer.compare_times(observation, ended).items():
            ratios[part, None].append(times.measured_s / times.expected_s)
        for part, times in comparer.compare_stage_times(observation, ended).items():
            for variant in ("", ended.decision.variant):
                ratios[part, variant].append(times.measured_s / times.expected_s)
    return ratios


def _fit_links(profile: Profile, observations: Sequence[Observation]) -> Profile:
    """Give each link the median rate and delay observed while its far end was reachable."""
    links = {}
    for index, name in enumerate(("uplink", "wan")):
        views = [seen.links[index] for seen in observations if seen.nodes[index + 1].reachable]
        if not views:
            continue

        rate = statistics.median(view.rate_bytes_per_s for view in views)
        delay_s = statistics.median(view.delay_s for view in views)
        links[name] = LinkProfile(rate_bytes_per_s=max(rate, FLOOR_BYTES_PER_S), delay_s=delay_s)
    return replace(profile, **links)


def _average_ratios(ratios: Sequence[float], otherwise: float) -> float:
    """The mean without the lowest and the highest sixth.

    Unlike the median, it counts pauses that hit every third request.
    """
    if len(ratios) < FEWEST_SAMPLES:
        return otherwise
    left_out = len(ratios) // 6
    return statistics.fmean(sorted(ratios)[left_out:-left_out])


def fit_overheads(live: dict[int, Outcome], simulated: dict[int, Outcome]) -> Overheads:
    """Fit the overheads, each at least 0, to the difference of live and simulated latency.

    They come from its medians for requests that cross 0, 1 and 2 links.
    """
    gaps: dict[int, list[float]] = {0: [], 1: [], 2: []}
    for real, modelled in _pair_answered(live, simulated):
        gaps[_count_hops(real)].append(real.latency_s - modelled.latency_s)

    base_s, edge_s, cloud_s = (
        statistics.median(gaps[hops]) if gaps[hops] else 0.0 for hops in (0, 1, 2)
    )
    uplink_s = max(0.0, edge_s - base_s) if gaps[1] else 0.0
    wan_s = max(0.0, cloud_s - max(edge_s, base_s)) if gaps[2] else 0.0
    return Overheads(base_s=max(0.0, base_s), uplink_s=uplink_s, wan_s=wan_s)


def compute_residuals(live: dict[int, Outcome], simulated: dict[int, Outcome]) -> Residuals:
    """The median differences in latency, over requests answered both live and in simulation."""
    pairs = [
        (real.latency_s, modelled.latency_s) for real, modelled in _pair_answered(live, simulated)
    ]
    gaps_s = [abs(real - modelled) for real, modelled in pairs]
    fractions = [abs(real - modelled) / real for real, modelled in pairs]
    return Residuals(
        num_requests=len(pairs),
        median_abs_s=statistics.median(gaps_s) if pairs else 0.0,
        median_abs_fraction=statistics.median(fractions) if pairs else 0.0,
        modelled_joules=sum(outcome.energy_joules for outcome in live.values()),
        simulated_joules=sum(outcome.energy_joules for outcome in simulated.values()),
    )


def _count_hops(outcome: Outcome) -> int:
    """Number of links that the request crossed: 0, 1 or 2."""
    return sum(sent > 0 for sent in outcome.link_bytes)


def _measure(
    live: System, decisions: tuple[Decision, ...]
) -> tuple[dict[int, Outcome], list[Observation]]:
    """Run an episode with the decisions in turn. Returns outcomes by id, and observations."""
    step = live.reset(CALIBRATION_SEED)
    outcomes = list(step.outcomes)
    turns = itertools.cycle(decisions)
    observations = []
    while step.observation is not None:
        observations.append(step.observation)
        step = live.execute(next(turns))
        outcomes.extend(step.outcomes)
    return {outcome.request_id: outcome for outcome in outcomes}, observations


def _simulate(
    profile: Profile, light_load: Scenario, measured: dict[int, Outcome]
) -> dict[int, Outcome]:
    """Replay the decisions of the `measured` outcomes in the event-driven simulator."""
    system = EventSystem(light_load, profile, split="test")
    decisions = {
        request_id: outcome.decision
        for request_id, outcome in measured.items()
        if outcome.decision is not None
    }
    return {outcome.request_id: outcome for outcome in system.replay(CALIBRATION_SEED, decisions)}
