"""Tests of running an episode with local and remote policies."""

from __future__ import annotations

import msgspec
import pytest

from drlctl.agents.policy import NoDecision
from drlctl.agents.rollout import OnDevice, run_episode
from drlctl.envs.system import SystemStep
from drlctl.runtime.errors import InvalidInput, SystemFailure
from drlctl.runtime.messages import Decision
from tests.support.experiments.toy_system import (
    DEVICE,
    EDGE,
    Breaking,
    Coin,
    Fixed,
    QueueSystem,
    ShortestQueue,
    Undecided,
    toy_scenario,
)


def test_every_request_has_one_outcome_and_one_choice() -> None:
    """Every request has one observation, one decision and one outcome."""
    episode = run_episode(
        QueueSystem(toy_scenario()), Fixed("edge-only", EDGE), seed=1, num_requests=60
    )
    assert sorted(outcome.request_id for outcome in episode.outcomes) == list(range(60))
    assert all(choice.observation.request_id == key for key, choice in episode.choices.items())
    assert len(episode.choices) == 60
    assert episode.policy == "edge-only"


def test_the_same_seed_plays_the_same_episode() -> None:
    """The same seed gives the same episode, also with a random policy."""
    first, again = (run_episode(QueueSystem(toy_scenario()), Coin(), seed=7) for _ in range(2))
    assert first.outcomes == again.outcomes


def test_a_released_policy_decides_as_the_same_policy_here() -> None:
    """A released policy gives the same episode as the same local one."""
    scenario = toy_scenario()
    hosted = QueueSystem(scenario, released=ShortestQueue())
    remote = run_episode(hosted, OnDevice(name="learned"), seed=3, num_requests=60)
    local = run_episode(QueueSystem(scenario), ShortestQueue(), seed=3, num_requests=60)
    local_decisions = {
        outcome.request_id: (outcome.decision, outcome.latency_s) for outcome in local.outcomes
    }
    assert {
        outcome.request_id: (outcome.decision, outcome.latency_s) for outcome in remote.outcomes
    } == local_decisions
    assert remote.choices == {}
    assert {outcome.decided_by for outcome in remote.outcomes} == {"policy"}


def test_every_outcome_is_counted() -> None:
    """Observers get the rising number of finished requests."""
    counts: list[int] = []
    run_episode(QueueSystem(toy_scenario()), Fixed("d", DEVICE), seed=1, count=counts.append)
    assert counts == sorted(counts)
    assert counts[-1] == 60


def test_a_fallback_stands_in_where_a_policy_has_no_decision() -> None:
    """The fallback decides where the policy raises NoDecision, and these decisions are marked."""
    episode = run_episode(
        QueueSystem(toy_scenario()),
        Undecided("half", DEVICE),
        seed=1,
        fallback=Fixed("edge-only", EDGE),
    )
    assert all(choice.fallback == (key % 3 == 0) for key, choice in episode.choices.items())
    assert all(
        choice.decision == (EDGE if choice.fallback else DEVICE)
        for choice in episode.choices.values()
    )


def test_without_a_fallback_no_decision_is_an_error() -> None:
    """Without a fallback, NoDecision is raised."""
    with pytest.raises(NoDecision):
        run_episode(QueueSystem(toy_scenario()), Undecided("half", DEVICE), seed=1)


def test_a_system_without_a_device_cannot_host() -> None:
    """A released policy is refused on a system without a device."""

    class Plain:
        """Only what `System` asks for."""

        def reset(self, seed: int) -> SystemStep:
            """Do nothing."""
            return SystemStep(observation=None, outcomes=())

        def execute(self, decision: Decision) -> SystemStep:
            """Never called."""
            raise AssertionError

        def close(self) -> None:
            """Nothing to release."""

    with pytest.raises(InvalidInput, match="has no released policy"):
        run_episode(Plain(), OnDevice(name="r"), seed=1)


class Twice(QueueSystem):
    """A system that reports an outcome twice."""

    def execute(self, decision: Decision) -> SystemStep:
        """Add the previous outcomes to the next step's."""
        step = super().execute(decision)
        step = msgspec.structs.replace(
            step, outcomes=(*step.outcomes, *getattr(self, "_before", ()))
        )
        self._before = step.outcomes
        return step


class Forgetful(QueueSystem):
    """A system without the last outcomes."""

    def execute(self, decision: Decision) -> SystemStep:
        """Remove the outcomes of the last step."""
        step = super().execute(decision)
        return step if step.observation is not None else SystemStep(observation=None, outcomes=())


@pytest.mark.parametrize(
    ("system", "complaint"), [(Twice, "ended twice"), (Forgetful, "expected 60")]
)
def test_broken_promises_are_system_failures(system: type[QueueSystem], complaint: str) -> None:
    """Repeated and missing outcomes raise SystemFailure."""
    with pytest.raises(SystemFailure, match=complaint):
        run_episode(system(toy_scenario()), Fixed("edge-only", EDGE), seed=1, num_requests=60)


def test_a_failing_system_is_heard_of() -> None:
    """An exception of the system is passed on."""
    with pytest.raises(SystemFailure, match="edge node died"):
        run_episode(Breaking(toy_scenario(), lambda seed: True), Fixed("edge-only", EDGE), seed=1)
