"""Tests of the event-driven simulator as a vector environment."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.job_config import make_decided_tau
from drlctl.envs.objective import compute_cost
from drlctl.envs.observation_batch import JOB_ROW
from drlctl.envs.scenario import Scenario, override_settings
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.runtime.inference.batching import BatchingConfig
from tests.support.envs.event_driven import steady, with_tier
from tests.support.envs.jobs import with_job
from tests.support.envs.profiles import make_profile
from tests.support.envs.simulated_job import BESIDE

SEEDS = (3, 4)
NUM_REQUESTS = 60


def scenario() -> Scenario:
    """Batching on the edge, and a small limit on requests in flight, so that some are refused."""
    batching = with_tier(
        steady(25.0, 20.0, NUM_REQUESTS),
        "edge",
        batching=BatchingConfig(max_batch=4, fixed_fraction=0.5),
    )
    return msgspec.structs.replace(
        batching, topology=msgspec.structs.replace(batching.topology, max_in_flight=4)
    )


def made(*, expected_error: bool = False) -> EventSim:
    """Two environments with all decisions."""
    profile = make_profile()
    return EventSim(
        scenario(),
        profile,
        len(SEEDS),
        decisions=list_valid_decisions(profile),
        expected_error=expected_error,
    )


def actions(num_steps: int) -> np.ndarray:
    """Random decisions."""
    return np.random.default_rng(0).integers(
        len(list_valid_decisions(make_profile())), size=(num_steps, len(SEEDS))
    )


@pytest.mark.slow
def test_rewards_are_the_costs_of_the_typed_system() -> None:
    """Every request ends once in its episode, and rewards are minus the costs of the outcomes."""
    sim = made()
    raw = sim.reset(SEEDS)
    total, decided = np.zeros(len(SEEDS)), [dict[int, int]() for _ in SEEDS]
    ended: list[tuple[int, int]] = []
    for index, row in enumerate(actions(NUM_REQUESTS)):
        assert len(raw) == len(SEEDS)
        for env, action in enumerate(row.tolist()):
            decided[env][index] = action
        step = sim.step(row)
        total, raw = total + step.reward, step.raw
        ended += zip(step.ended.env.tolist(), step.ended.request.tolist(), strict=True)
        assert step.done.all() == (index == NUM_REQUESTS - 1)

    assert sorted(ended) == [
        (env, request) for env in range(len(SEEDS)) for request in range(NUM_REQUESTS)
    ]
    for env, seed in enumerate(SEEDS):
        chosen = {request: sim.decisions[action] for request, action in decided[env].items()}
        outcomes = EventSystem(scenario(), make_profile()).replay(seed, chosen)
        assert any(outcome.status == "overload" for outcome in outcomes)
        assert total[env] == pytest.approx(
            -sum(compute_cost(scenario().objective, outcome) for outcome in outcomes)
        )


@pytest.mark.slow
def test_the_same_seeds_give_the_same_episodes() -> None:
    """The same seeds repeat all episodes, also later ones, and other seeds give others."""

    def rewards(seeds: tuple[int, ...]) -> np.ndarray:
        sim = made()
        sim.reset(seeds)
        return np.array([sim.step(row).reward for row in actions(NUM_REQUESTS + 20)])

    assert (rewards(SEEDS) == rewards(SEEDS)).all()
    assert not np.array_equal(rewards(SEEDS), rewards((8, 9)))


@pytest.mark.slow
def test_pending_costs_are_a_potential() -> None:
    """The pending cost is positive while requests are unfinished, and 0 before and after an
    episode.
    """
    sim = made()
    sim.reset(SEEDS)
    assert (sim.pending_cost == 0).all()
    pending = []
    for row in actions(NUM_REQUESTS):
        sim.step(row)
        pending.append(sim.pending_cost)
    assert np.array(pending[:-1]).max() > 0
    assert (pending[-1] == 0).all()


@pytest.mark.slow
def test_errors_may_be_expectations() -> None:
    """With `expected_error`, a prediction costs its exit's average error."""
    costs = []
    for expected_error in (False, True):
        sim = made(expected_error=expected_error)
        sim.reset(SEEDS)
        ended = [sim.step(row).ended for row in actions(NUM_REQUESTS)]
        costs.append(
            {
                (env, request): value
                for each in ended
                for env, request, value in zip(each.env, each.request, each.cost, strict=True)
            }
        )

    realised, expected = costs
    differences = {round(abs(realised[key] - expected[key]), 9) for key in realised}
    assert 0.0 in differences  # of failures
    assert len(differences) > 3


def test_every_environment_needs_a_seed() -> None:
    """`reset` needs one seed per environment."""
    with pytest.raises(ValueError, match="one seed for each"):
        made().reset([1])


def test_a_tau_counts_only_when_it_is_due() -> None:
    """Two environments have the same seed, and get different taus only while none is due."""
    beside, profile = with_job(steady(5.0, num_requests=20), make_profile(), BESIDE)
    sim = EventSim(beside, profile, 2, decisions=list_valid_decisions(profile)[:1])
    raw = sim.reset([3, 3], make_decided_tau(beside.fit, 1))
    loss_drop = np.zeros(2)
    for _ in range(20):
        step = sim.step(np.zeros(2, np.int64), np.where(raw.job[JOB_ROW["tau_due"]] > 0, 0, [0, 2]))
        loss_drop += step.loss_drop
        raw = step.raw
    assert loss_drop[0] == loss_drop[1] > 0


@pytest.mark.slow
def test_a_fallback_need_not_be_among_the_backups() -> None:
    """The privacy limit forbids offloading, so the device computes the full network.

    Its backups use the faster variant.
    """
    profile = make_profile()
    full = profile.variants["fp32"]
    profile = msgspec.structs.replace(
        profile,
        variants={
            name: msgspec.structs.replace(one, accuracy=full.accuracy)
            for name, one in profile.variants.items()
        },
    )
    private = override_settings(steady(1.0, 20.0, 3), ["workload.max_similarity=0"])
    sim = EventSim(
        private, profile, 1, decisions=profile.list_tier_decisions("fp32")[:2], expected_error=True
    )
    sim.reset([1])
    assert sum(sim.step(np.array([1])).ended.answered.sum() for _ in range(3)) == 3
