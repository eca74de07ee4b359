"""Tests of simulated outcomes."""

from __future__ import annotations

import itertools

import msgspec
import numpy as np
import pytest

from drlctl.envs.objective import Objective, compute_cost_terms, sum_used_memory_bytes
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.runtime.messages import Breakdown, Decision, Outcome
from tests.support.envs.busy import busy_scenario, without_admission
from tests.support.envs.observations import to_observation
from tests.support.envs.profiles import make_profile, make_rich_profile, with_techniques

SEED = 7


def priced(max_in_flight: int = 32) -> Scenario:
    """`congested` with a positive weight on every term of the objective."""
    scenario = busy_scenario()
    topology = msgspec.structs.replace(scenario.topology, max_in_flight=max_in_flight)
    objective = Objective(
        leakage=0.3, memory_per_byte=1e-9, uplink_per_byte=1e-6, wan_per_byte=2e-6
    )
    return msgspec.structs.replace(scenario, topology=topology, objective=objective)


def any_decisions(system: EventSystem, num: int = 300) -> dict[int, Decision]:
    """A random valid decision for each request id."""
    decisions = system.cost_model.decisions
    return {
        index: decisions[action]
        for index, action in enumerate(np.random.default_rng(1).integers(len(decisions), size=num))
    }


def parts(breakdown: Breakdown) -> list[float]:
    """All durations of a breakdown."""
    values = []
    for value in msgspec.structs.astuple(breakdown):
        values.extend(value if isinstance(value, tuple) else (value,))
    return values


@pytest.fixture(scope="module")
def system() -> EventSystem:
    """A simulator for the priced scenario."""
    return EventSystem(priced(), make_profile())


@pytest.fixture(scope="module")
def outcomes(system: EventSystem) -> tuple[Outcome, ...]:
    """The outcomes of an episode with random decisions."""
    return system.replay(SEED, any_decisions(system))


@pytest.mark.slow
def test_breakdowns_tile_the_latency(outcomes: tuple[Outcome, ...]) -> None:
    """The parts of a breakdown are at least 0 and sum to the latency, also for failed requests."""
    assert {outcome.status for outcome in outcomes} == {"ok", "deadline", "overload"}
    for outcome in outcomes:
        assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s, abs=1e-12)
        assert min(parts(outcome.breakdown)) >= 0


@pytest.mark.slow
def test_outcomes_come_in_the_order_they_end(
    system: EventSystem, outcomes: tuple[Outcome, ...]
) -> None:
    """Outcomes are sorted by the time at which they end."""
    step, due_s = system.reset(SEED), {}
    for _ in range(300):
        assert step.observation is not None
        due_s[step.observation.request_id] = step.observation.at_s + step.observation.deadline_s
        step = system.execute(any_decisions(system)[step.observation.request_id])
    ends = [
        due_s[outcome.request_id] - outcome.deadline_s + outcome.latency_s for outcome in outcomes
    ]
    assert all(later >= earlier - 1e-9 for earlier, later in itertools.pairwise(ends))


@pytest.mark.slow
def test_a_full_device_refuses_by_itself() -> None:
    """With too many requests in flight, a new one fails at once, unobserved and undecided."""
    system = EventSystem(priced(max_in_flight=2), make_profile())
    step, observed, refused = system.reset(SEED), set(), []
    decision = system.cost_model.decisions[-1]
    while step.observation is not None:
        assert step.observation.num_in_flight < 2
        observed.add(step.observation.request_id)
        step = system.execute(decision)
        refused += [outcome for outcome in step.outcomes if outcome.status == "overload"]

    assert refused
    for outcome in refused:
        assert outcome.request_id not in observed
        assert outcome.decision is None
        assert outcome.latency_s == pytest.approx(make_profile().overheads.base_s)
        assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)
    assert observed | {outcome.request_id for outcome in refused} == set(range(300))


def test_observations_have_all_their_numbers(system: EventSystem) -> None:
    """Observations start with request 0, and survive the conversion to arrays and back."""
    step = system.reset(SEED)
    assert step.observation is not None
    assert step.observation.request_id == 0
    assert step.outcomes == ()
    for _ in range(40):
        step = system.execute(system.cost_model.decisions[-1])
        observation = step.observation
        assert observation is not None
        again = to_observation(
            RawState.from_observation(observation),
            0,
            request_id=observation.request_id,
            model=observation.model,
            at_s=observation.at_s,
            device_num_waiting=observation.nodes[0].num_waiting,
        )
        assert again == msgspec.structs.replace(observation, route="", response_bytes=1)


@pytest.mark.slow
def test_a_device_that_only_encodes_is_used() -> None:
    """A device that only encodes has no compute time, but its memory is charged."""
    scenario = with_techniques(priced())
    profile = make_rich_profile(scenario)
    decision = Decision(
        model=profile.model, variant="fp32", cuts=(0, 7), exit=2, codec="identity+lz4"
    )
    codec = profile.variants["fp32"].codecs[decision.codec]
    system = EventSystem(scenario, profile)
    exit_path = system.cost_model.exit_path_decision.index(system.cost_model.find(decision))
    outcomes = system.replay(SEED, dict.fromkeys(range(300), decision))
    answered = [
        outcome for outcome in outcomes if outcome.status == "ok" and outcome.decision == decision
    ]
    assert len(answered) > 20
    for outcome in answered:
        times = outcome.breakdown
        assert min(parts(times)) >= 0
        assert times.compute_s[0] == pytest.approx(0.0, abs=1e-12)
        assert times.codec_s == pytest.approx(
            (codec.encode_s["device"][0], codec.decode_s["edge"][0], 0.0), abs=1e-9
        )
        assert compute_cost_terms(scenario.objective, outcome)["memory"] == pytest.approx(
            1e-9 * system.cost_model.memory_bytes[exit_path]
        )


@pytest.mark.parametrize(("latency_s", "miss"), [(0.2, 0.0), (0.2 + 1e-12, 0.0), (0.2005, 1.0)])
def test_a_prediction_that_comes_late_is_a_miss(latency_s: float, miss: float) -> None:
    """A late prediction counts as a missed deadline, not as an error."""
    outcome = Outcome(request_id=0, status="ok", latency_s=latency_s, deadline_s=0.2, correct=True)
    terms = compute_cost_terms(Objective(), outcome)
    assert (terms["miss"], terms["error"]) == (miss, 0.0)


@pytest.mark.parametrize(
    ("compute_s", "used_bytes"), [(3e-17, 0), (-2e-17, 0), (2e-9, 5), (0.1, 5)]
)
def test_rounding_errors_do_not_charge_memory(compute_s: float, used_bytes: int) -> None:
    """A tier's memory is charged for any computing, encoding or decoding, but not for rounding
    errors.
    """
    assert (
        sum_used_memory_bytes((5, 7, 9), Breakdown(compute_s=(compute_s, 0.0, 0.0))) == used_bytes
    )
    assert (
        sum_used_memory_bytes(
            (5, 7, 9), Breakdown(compute_s=(compute_s, 0.0, 0.0), codec_s=(0.0, 0.001, 0.0))
        )
        == used_bytes + 7
    )


@pytest.mark.slow
def test_interrupted_encoding_counts_as_compute() -> None:
    """Encoding time counts as compute if the deadline interrupts it, as on a live device."""
    scenario = without_admission(with_techniques(priced()))
    profile = make_rich_profile(scenario)
    decision = Decision(
        model=profile.model, variant="fp32", cuts=(3, 7), exit=2, codec="identity+lz4"
    )
    stages_s = sum(profile.variants["fp32"].stage_s["device"][:3])
    encode_s = profile.variants["fp32"].codecs[decision.codec].encode_s["device"][3]
    failed = [
        one
        for one in EventSystem(scenario, profile).replay(SEED, dict.fromkeys(range(300), decision))
        if one.status == "deadline"
    ]
    handed = [one.breakdown for one in failed if one.leakage > 0]
    assert handed
    for times in handed:
        assert (times.compute_s[0], times.codec_s[0]) == pytest.approx((stages_s, encode_s))

    interrupted = [
        one.breakdown for one in failed if one.leakage == 0 and one.breakdown.codec_s[0] == 0
    ]
    assert any(times.compute_s[0] > 0 for times in interrupted)
    assert all(times.compute_s[0] <= stages_s + encode_s for times in interrupted)
