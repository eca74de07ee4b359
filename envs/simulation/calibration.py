"""Calibration of the simulators: the runtime's overheads, fitted to requests on the live system.

The load is so light that requests hardly ever wait.  Then the difference between live and simulated latency is the overhead of
processes, sockets and scheduling, which is about constant for each link.
"""

from __future__ import annotations

import itertools
import statistics
import time

import msgspec

from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import System
from drlctl.envs.workload import BackgroundConfig
from drlctl.runtime.energy.meter import HostEnergy
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.host.steal import LONG_S, StealMeter, is_disturbed
from drlctl.runtime.messages import Decision, Outcome
from drlctl.runtime.profiling.profile import Overheads, Profile

NUM_REQUESTS = 72
MIN_REQUESTS = 24
"""At least 8 for each of the three decisions."""
RATE_PER_S = 8.0
USUAL_S = 0.1
"""Time of a request on the device up to which the load above is light."""
DEADLINE_S = 3.0
CALIBRATION_SEED = 424242
NUM_ATTEMPTS = 3
DISTURBED_FRACTION = 0.25
"""A measurement with a larger median relative error is repeated.  On an idle host it is a few percent."""
BUSY_FRACTION = 0.05
"""Median relative error above which `Residuals.busy_notice` warns."""


class Residuals(msgspec.Struct, frozen=True, kw_only=True):
    """Differences between the calibrated simulator and the live requests that it was fitted to."""

    num_requests: int
    median_abs_s: float
    median_abs_fraction: float
    modelled_joules: float = 0.0
    """Device energy of the live requests, from the energy model."""
    simulated_joules: float = 0.0
    """Device energy of the same requests in the calibrated simulator."""
    host_energy: HostEnergy | None = None
    """Measured energy of the host during the live requests, if a meter is available."""
    gpu_energy: HostEnergy | None = None
    """The same for its NVIDIA GPUs."""
    host_steal: float | None = None
    """Steal time during the live requests, as a share of processor time; None if the system does not report it."""

    def busy_notice(self) -> list[str]:
        """A warning if the calibrated simulator is inaccurate, which is usual on a busy machine; else empty."""
        if self.median_abs_fraction <= BUSY_FRACTION:
            return []
        return [
            f"the calibrated simulator is off by {self.median_abs_fraction:.1%}: the machine was probably busy;"
            " repeat this on an idle machine for reliable results"
        ]


class Agreement(msgspec.Struct, frozen=True, kw_only=True):
    """Median latency of the requests with one decision, live and in the calibrated simulator."""

    decision: Decision
    num_requests: int
    live_s: float
    simulated_s: float

    @property
    def error_fraction(self) -> float:
        """Positive if the simulator is too slow."""
        return self.simulated_s / self.live_s - 1


def calibration_scenario(scenario: Scenario, profile: Profile | None = None) -> Scenario:
    """The scenario with a light load, and without caches, tenants, privacy limit, background load and training job.

    If the model takes longer than `USUAL_S` on the device, or any step on running nodes, there are fewer requests, at a lower rate.
    """
    pace = 1.0 if profile is None else max(USUAL_S, _device_only_s(profile), _slowest_step_s(profile)) / USUAL_S
    workload = msgspec.structs.replace(
        scenario.workload,
        num_requests=max(MIN_REQUESTS, round(NUM_REQUESTS / pace)),
        rate_per_s=RATE_PER_S / pace,
        burst_rate_per_s=RATE_PER_S / pace,
        deadline_s=DEADLINE_S * pace,
        max_similarity=1.0,
    )
    topology = scenario.topology.without_reuse().without_sharing()
    return msgspec.structs.replace(scenario, topology=topology, workload=workload, background=BackgroundConfig(), job=None)


def calibration_decisions(profile: Profile) -> tuple[Decision, ...]:
    """Device-only, edge-only and cloud-only with the fastest variant."""
    variant = min(profile.variants, key=lambda name: sum(profile.variants[name].stage_s["device"]))
    return profile.on_each_tier(variant)


def _slowest_step_s(profile: Profile) -> float:
    """Most seconds that the full model takes on a running node, or its input on a link; 0 for other nodes."""
    if not profile.of_running_nodes:
        return 0.0
    sending_s = profile.input_bytes / min(profile.uplink.rate_bytes_per_s, profile.wan.rate_bytes_per_s)
    return max(sending_s, *(machine.full_model_s for machine in profile.machines.values()))


def _device_only_s(profile: Profile) -> float:
    """Seconds that the first of `calibration_decisions` computes."""
    decision = calibration_decisions(profile)[0]
    info = profile.variants[decision.variant]
    return info.compute_s("device", 0, profile.end(decision)) + info.head_s["device"][decision.exit]


def max_attempts(scenario: Scenario) -> int:
    """Largest number of measurements of a part of a profile.  It is 1 if the scenario has `evaluation.max_repeats = 0`."""
    return min(NUM_ATTEMPTS, 1 + scenario.evaluation.max_repeats)


def calibrate(profile: Profile, scenario: Scenario, live: System) -> tuple[Profile, Residuals]:
    """Fit the overheads to NUM_REQUESTS requests on `live`, a system of `calibration_scenario(scenario, profile)`.

    The measurement is repeated, at most `max_attempts` times in all, if the overheads exceed the scenario's deadline, or if the steal time
    or the residuals are too large and it took less than `LONG_S`.  The smallest overheads count, because a busy host only increases them.
    Raises SystemFailure if even these exceed the deadline.
    """
    attempts: list[tuple[Profile, Residuals]] = []
    while len(attempts) < max_attempts(scenario):
        began_s = time.perf_counter()
        attempts.append(_calibrate_once(profile, scenario, live))
        calibrated, fit = attempts[-1]
        undisturbed = fit.median_abs_fraction <= DISTURBED_FRACTION and not is_disturbed(fit.host_steal)
        is_long = time.perf_counter() - began_s > LONG_S
        if (undisturbed or is_long) and calibrated.overheads.base_s < scenario.workload.deadline_s:
            return attempts[-1]
    calibrated, fit = min(attempts, key=lambda attempt: _total_s(attempt[0].overheads))
    if calibrated.overheads.base_s >= scenario.workload.deadline_s:
        raise SystemFailure(
            f"this host is too busy to measure: in {len(attempts)} attempt(s) the overhead of a request was at least"
            f" {calibrated.overheads.base_s:.2f} s, and the deadline is {scenario.workload.deadline_s:g} s;"
            " profile again when the host is idle"
        )
    return calibrated, fit


def check_calibration(profile: Profile, scenario: Scenario, live: System) -> list[Agreement]:
    """Compare the simulator with requests that it was not fitted to.  `live` as for `calibrate`.

    They run the full model on each tier, cut between device and edge if that can meet the deadline, and with a codec for the input.
    """
    variant = profile.full_variant
    end = profile.num_stages
    seed = CALIBRATION_SEED + 1
    info = profile.variants[variant]
    decisions = list(profile.on_each_tier(variant))
    cut = profile.narrowest_cut(variant)
    if cut and info.cut_bytes[cut] / profile.uplink.rate_bytes_per_s < scenario.workload.deadline_s:
        decisions.append(msgspec.structs.replace(decisions[1], cuts=(cut, end)))
    if info.codecs:
        decisions.append(msgspec.structs.replace(decisions[1], codec=min(info.codecs, key=lambda name: info.codecs[name].cut_bytes[0])))
    measured = _measure(live, tuple(decisions), seed)
    simulated = _simulate(profile, calibration_scenario(scenario, profile), measured, seed)
    pairs = _answered_in_both(measured, simulated)
    return [
        Agreement(
            decision=decision,
            num_requests=len(own),
            live_s=statistics.median(real.latency_s for real, _ in own),
            simulated_s=statistics.median(modelled.latency_s for _, modelled in own),
        )
        for decision in decisions
        if (own := [pair for pair in pairs if pair[0].decision == decision])
    ]


def _answered_in_both(live: dict[int, Outcome], simulated: dict[int, Outcome]) -> list[tuple[Outcome, Outcome]]:
    """The live and the simulated outcome of each request that has an answer in both."""
    pairs = [(outcome, simulated[request_id]) for request_id, outcome in live.items() if request_id in simulated]
    return [(real, modelled) for real, modelled in pairs if real.status == modelled.status == "ok"]


def _total_s(overheads: Overheads) -> float:
    return overheads.base_s + overheads.uplink_s + overheads.wan_s


def _calibrate_once(profile: Profile, scenario: Scenario, live: System) -> tuple[Profile, Residuals]:
    meter = StealMeter()
    measured = _measure(live, calibration_decisions(profile))
    steal = meter.fraction()
    light_load = calibration_scenario(scenario, profile)
    without_overheads = msgspec.structs.replace(profile, overheads=Overheads())
    calibrated = msgspec.structs.replace(profile, overheads=fit_overheads(measured, _simulate(without_overheads, light_load, measured)))
    return calibrated, msgspec.structs.replace(residuals(measured, _simulate(calibrated, light_load, measured)), host_steal=steal)


def fit_overheads(live: dict[int, Outcome], simulated: dict[int, Outcome]) -> Overheads:
    """Overheads from the medians of live minus simulated latency for requests that cross 0, 1 and 2 links.  None is negative."""
    gaps: dict[int, list[float]] = {0: [], 1: [], 2: []}
    for real, modelled in _answered_in_both(live, simulated):
        gaps[_hops(real)].append(real.latency_s - modelled.latency_s)
    base_s, edge_s, cloud_s = (statistics.median(gaps[hops]) if gaps[hops] else 0.0 for hops in (0, 1, 2))
    uplink_s = max(0.0, edge_s - base_s) if gaps[1] else 0.0
    wan_s = max(0.0, cloud_s - max(edge_s, base_s)) if gaps[2] else 0.0
    return Overheads(base_s=max(0.0, base_s), uplink_s=uplink_s, wan_s=wan_s)


def residuals(live: dict[int, Outcome], simulated: dict[int, Outcome]) -> Residuals:
    """Medians of the differences in latency over requests that were answered both live and in simulation."""
    pairs = [(real.latency_s, modelled.latency_s) for real, modelled in _answered_in_both(live, simulated)]
    gaps_s = [abs(real - modelled) for real, modelled in pairs]
    fractions = [abs(real - modelled) / real for real, modelled in pairs]
    return Residuals(
        num_requests=len(pairs),
        median_abs_s=statistics.median(gaps_s) if pairs else 0.0,
        median_abs_fraction=statistics.median(fractions) if pairs else 0.0,
        modelled_joules=sum(outcome.energy_joules for outcome in live.values()),
        simulated_joules=sum(outcome.energy_joules for outcome in simulated.values()),
    )


def _hops(outcome: Outcome) -> int:
    """Number of links that the request crossed: 0, 1 or 2."""
    return sum(sent > 0 for sent in outcome.link_bytes)


def _measure(live: System, decisions: tuple[Decision, ...], seed: int = CALIBRATION_SEED) -> dict[int, Outcome]:
    step = live.reset(seed)
    outcomes = list(step.outcomes)
    turns = itertools.cycle(decisions)
    while step.observation is not None:
        step = live.execute(next(turns))
        outcomes.extend(step.outcomes)
    return {outcome.request_id: outcome for outcome in outcomes}


def _simulate(profile: Profile, light_load: Scenario, measured: dict[int, Outcome], seed: int = CALIBRATION_SEED) -> dict[int, Outcome]:
    system = EventSystem(light_load, profile, split="test")
    decisions = {request_id: outcome.decision for request_id, outcome in measured.items() if outcome.decision is not None}
    return {outcome.request_id: outcome for outcome in system.replay(seed, decisions)}
