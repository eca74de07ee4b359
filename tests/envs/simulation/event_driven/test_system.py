"""Tests of the event-driven simulator as a System."""

from __future__ import annotations

import itertools

import msgspec
import numpy as np
import pytest

from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.runtime.errors import InvalidDecision, InvalidProfile, SystemFailure
from drlctl.runtime.messages import Decision
from tests.support.envs.event_driven import SEED, steady
from tests.support.envs.profiles import make_profile

NUM_REQUESTS = 50


def made() -> EventSystem:
    """A simulator with a few requests and background load."""
    return EventSystem(steady(20.0, 20.0, NUM_REQUESTS), make_profile())


def any_decisions(system: EventSystem) -> dict[int, Decision]:
    """A random valid decision for each request id."""
    decisions = system.cost_model.decisions
    return {
        index: decisions[action]
        for index, action in enumerate(
            np.random.default_rng(1).integers(len(decisions), size=NUM_REQUESTS)
        )
    }


def test_executing_is_replaying() -> None:
    """Deciding requests one by one gives the same outcomes as `replay` with all decisions."""
    system = made()
    decisions = any_decisions(system)
    step, executed, due_s = system.reset(SEED), [], {}
    while step.observation is not None:
        due_s[step.observation.request_id] = step.observation.at_s + step.observation.deadline_s
        step = system.execute(decisions[step.observation.request_id])
        executed += step.outcomes

    assert tuple(executed) == system.replay(SEED, decisions)
    ended_s = [
        due_s[outcome.request_id] - outcome.deadline_s + outcome.latency_s for outcome in executed
    ]
    assert all(later >= earlier - 1e-9 for earlier, later in itertools.pairwise(ended_s))


@pytest.mark.slow
def test_requests_without_a_decision_are_refused() -> None:
    """In a replay, requests without a decision fail with `overload`, and all others are decided as
    given.
    """
    system = made()
    decisions = {index: decision for index, decision in any_decisions(system).items() if index % 5}
    outcomes = system.replay(SEED, decisions)
    assert len(outcomes) == NUM_REQUESTS
    for outcome in outcomes:
        assert (outcome.status == "overload") == (outcome.request_id % 5 == 0)
        assert outcome.decision == decisions.get(outcome.request_id)


def test_invalid_calls_are_refused() -> None:
    """Unknown decisions, `execute` outside an episode, and unprofiled variants in the background
    load raise errors.
    """
    system = made()
    decision = system.cost_model.decisions[0]
    with pytest.raises(SystemFailure, match="reset"):
        system.execute(decision)

    system.reset(SEED)
    with pytest.raises(InvalidDecision):
        system.execute(msgspec.structs.replace(decision, variant="unheard-of"))

    system.close()
    with pytest.raises(SystemFailure, match="reset"):
        system.execute(decision)

    scenario = steady(20.0, 20.0)
    background = msgspec.structs.replace(scenario.background, variant="unheard-of")
    with pytest.raises(InvalidProfile, match="unheard-of"):
        EventSystem(msgspec.structs.replace(scenario, background=background), make_profile())


def test_the_device_has_the_privacy_limit_of_the_scenario() -> None:
    """Its observations have it, although the simulated client asks for none."""
    scenario = steady(1.0, 0.0, 5)
    private = msgspec.structs.replace(
        scenario, workload=msgspec.structs.replace(scenario.workload, max_similarity=0.0)
    )
    assert EventSystem(private, make_profile()).reset(SEED).observation.max_similarity == 0.0
