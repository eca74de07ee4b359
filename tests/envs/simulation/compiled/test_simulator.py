"""Tests of the compiled simulator; event_driven/test_exactness.py compares it with the nodes."""

from __future__ import annotations

from typing import NamedTuple

import msgspec
import numpy as np
import pytest

from drlctl.envs.cost.model import list_valid_decisions
from drlctl.envs.objective import Objective, compute_cost
from drlctl.envs.observation_batch import JOB_ROWS, RAW_FIELDS
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.workload import BackgroundConfig, draw_requests
from drlctl.runtime.core.topology import LinkConfig, TierConfig
from drlctl.runtime.energy.model import RadioPower, RadioStates
from drlctl.runtime.energy.radio_presets import RADIOS
from drlctl.runtime.errors import InvalidDecision, InvalidProfile
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.transport.link_rates import CellularRate, ConstantRate
from tests.envs.busy import busy_scenario
from tests.envs.profiles import (
    make_profile,
)
from tests.envs.simulation.event_driven.episodes import with_free_results, without_overheads

pytestmark = pytest.mark.slow

NUM_ENVS = 2
SEEDS = (101, 102)
RECEIVING = RadioPower(states=RadioStates(receive_slope_watts_per_byte_per_s=1e-6))
"""Radio power without promotion and tail energy."""
PRICED = Objective(leakage=0.3, memory_per_byte=1e-9, uplink_per_byte=1e-6, wan_per_byte=2e-6)
OUTAGES = CellularRate(median_bytes_per_s=2e6, fade_every_s=1.0, fade_s=0.7, fade_factor=1e-6)
BREAKING = LinkConfig(rate=OUTAGES, delay_s=0.005, jitter_s=0.002, loss=0.02)


def changed(**places: object) -> Scenario:
    """`congested` with changed fields; `topology__uplink=...` changes a nested one."""
    scenario = busy_scenario()
    for place, value in places.items():
        outer, _, inner = place.partition("__")
        if inner:
            value = msgspec.structs.replace(getattr(scenario, outer), **{inner: value})
        scenario = msgspec.structs.replace(scenario, **{outer: value})
    return scenario


def profiled_scenarios() -> dict[str, Scenario]:
    """Scenarios that together use every branch of the simulator."""
    wild = CellularRate(
        median_bytes_per_s=300_000, sigma=1.5, fade_every_s=3.0, fade_s=1.0, fade_factor=0.01
    )
    varying = LinkConfig(rate=wild, down_rate=wild, delay_s=0.02, jitter_s=0.03)
    return {
        "congested": busy_scenario(),
        "every term priced": changed(objective=PRICED),
        "links vary both ways": changed(topology__wan=varying, topology__uplink=varying),
        "real links": changed(
            topology__wan=LinkConfig(emulated=False), topology__uplink=LinkConfig(emulated=False)
        ),
        "few in flight": changed(topology__max_in_flight=3),
        "several cores": changed(
            topology__device=TierConfig(full_model_s=0.06, cores=2),
            topology__edge=TierConfig(full_model_s=0.01, cores=3),
            workload__rate_per_s=40.0,
        ),
        "overload": changed(
            workload__rate_per_s=80.0,
            workload__burst_rate_per_s=80.0,
            workload__deadline_s=0.7,
            topology__max_in_flight=64,
            topology__uplink=LinkConfig(rate=ConstantRate(bytes_per_s=60_000), delay_s=0.01),
        ),
        "no neighbours": changed(background=BackgroundConfig()),
        "longer than the trace": changed(workload__rate_per_s=1.2, workload__burst_rate_per_s=2.0),
        "receiving draws power": changed(objective=PRICED, topology__radio_power=RECEIVING),
        "a radio that stays awake": changed(objective=PRICED, topology__radio_power=RADIOS["lte"]),
        "a radio that often sleeps": changed(
            objective=PRICED, topology__radio_power=RADIOS["wifi"], workload__rate_per_s=4.0
        ),
        "outages and loss": changed(
            topology__uplink=BREAKING, topology__wan=BREAKING, workload__rate_per_s=10.0
        ),
        "no hedging": changed(
            topology__uplink=BREAKING, topology__hedge=False, workload__rate_per_s=10.0
        ),
        "a device that rests": changed(
            topology__idle_after_s=1.0,
            topology__radio_power=RADIOS["wifi"],
            workload__rate_per_s=0.4,
            workload__burst_rate_per_s=0.4,
        ),
        "slow telemetry": changed(topology__telemetry_period_s=0.7),
    }


class EpisodeResult(NamedTuple):
    """Arrays of an episode: per request [R, N], observations [R, fields, N], and the decrease of a
    training job's loss [N].
    """

    latency_s: np.ndarray
    cost: np.ndarray
    answered: np.ndarray
    observed: np.ndarray
    job: np.ndarray
    """Observations of the training job, [R, fields, N]; 0 without one."""
    loss_drop: np.ndarray


def run_episode(sim: VectorSim, actions: np.ndarray) -> EpisodeResult:
    """Run the first episode of SEEDS with `actions` by request, and check that every request ends
    exactly once.
    """
    raw = sim.reset(SEEDS)
    num, num_envs = actions.shape
    missing = np.full((num, num_envs), np.nan)
    observed, job = (np.zeros((num, len(fields), num_envs)) for fields in (RAW_FIELDS, JOB_ROWS))
    episode = EpisodeResult(
        missing.copy(), missing.copy(), missing > 0, observed, job, np.zeros(num_envs)
    )
    for index in range(num):
        episode.observed[index] = raw.matrix
        if raw.job is not None:
            episode.job[index] = raw.job
        step = sim.step(actions[sim.request_ids, np.arange(num_envs)])
        raw, ended = step.raw, step.ended
        episode.loss_drop[:] += step.loss_drop
        assert np.isnan(episode.latency_s[ended.request, ended.env]).all()
        episode.latency_s[ended.request, ended.env] = ended.latency_s
        episode.cost[ended.request, ended.env] = ended.cost
        episode.answered[ended.request, ended.env] = ended.answered
        assert step.done.all() == (index == len(actions) - 1)
        np.testing.assert_allclose(step.reward, -np.bincount(ended.env, ended.cost, NUM_ENVS))

    assert not np.isnan(episode.latency_s).any()
    return episode


def random_actions(
    num_decisions: int, num_requests: int = 300, num_envs: int = NUM_ENVS
) -> np.ndarray:
    """Random decisions, so that requests overtake each other at every queue."""
    return np.random.default_rng(0).integers(num_decisions, size=(num_requests, num_envs))


def test_a_seed_s_episode_does_not_depend_on_its_neighbours() -> None:
    """A seed's episode does not depend on the other environments."""
    scenario, profile = busy_scenario(), make_profile()
    decisions = list_valid_decisions(profile)
    actions = random_actions(len(decisions))
    both = run_episode(VectorSim(scenario, profile, NUM_ENVS, decisions=decisions), actions)
    alone = VectorSim(scenario, profile, 1, decisions=decisions, pool_size=1)
    alone.reset(SEEDS[1:])
    latency_s = np.full(len(actions), np.nan)
    for _ in actions:
        ended = alone.step(actions[alone.request_ids, 1]).ended
        latency_s[ended.request] = ended.latency_s
    np.testing.assert_allclose(both.latency_s[:, 1], latency_s, rtol=0, atol=1e-9)


def test_every_request_of_every_episode_ends_once() -> None:
    """In every episode each request ends once, and the next one starts with empty queues."""
    scenario, profile = busy_scenario(), make_profile()
    sim = VectorSim(
        scenario, profile, NUM_ENVS, decisions=list_valid_decisions(profile), pool_size=8
    )
    sim.reset(SEEDS)
    num_ended = 0
    for row in random_actions(len(sim.decisions), 3 * sim.num_requests):
        step = sim.step(row)
        num_ended += len(step.ended.env)
        if step.done.all():
            assert num_ended % (NUM_ENVS * sim.num_requests) == 0
            assert (step.raw.num_in_flight == 0).all()
            assert (step.raw.uplink_outstanding_bytes == 0).all()
            assert (sim.pending_cost == 0).all()
    assert num_ended == 3 * NUM_ENVS * sim.num_requests


def test_the_same_seeds_give_the_same_episodes() -> None:
    """The same seeds repeat all episodes, also later ones, and other seeds give others."""
    scenario, profile = busy_scenario(), make_profile()
    sim = VectorSim(
        scenario, profile, NUM_ENVS, decisions=list_valid_decisions(profile), pool_size=4
    )
    actions = random_actions(len(sim.decisions), 2 * sim.num_requests)

    def rewards(seeds: tuple[int, int]) -> np.ndarray:
        sim.reset(seeds)
        return np.array([sim.step(row).reward for row in actions])

    first = rewards(SEEDS)
    assert (rewards(SEEDS) == first).all()
    assert not np.array_equal(rewards((7, 8)), first)


def test_pending_cost_is_the_cost_of_requests_in_flight() -> None:
    """The pending cost is the cost of the requests in flight if all undecided ones are dropped,
    plus the latency of those so far.
    """
    scenario, profile = with_free_results(busy_scenario()), without_overheads(make_profile())
    decisions = list_valid_decisions(profile)
    actions = random_actions(len(decisions))
    sim, watched = (
        VectorSim(scenario, profile, NUM_ENVS, decisions=decisions, pool_size=1) for _ in range(2)
    )
    sim.reset(SEEDS)
    watched.reset(SEEDS)
    ended: list[set[int]] = [set() for _ in SEEDS]
    decided: list[dict[int, Decision]] = [{} for _ in SEEDS]
    longest_wait_s = 0.0
    for index, row in enumerate(actions[:60]):
        for env, request in enumerate(sim.request_ids.tolist()):
            decided[env][request] = decisions[row[env]]
        expected, step = sim.step(row), watched.step(row)
        assert (step.reward == expected.reward).all()
        assert (step.raw.matrix == expected.raw.matrix).all()
        for env, request in zip(step.ended.env.tolist(), step.ended.request.tolist(), strict=True):
            ended[env].add(request)

        pending = watched.pending_cost
        if index % 20 == 19:
            for env, seed in enumerate(SEEDS):
                outcomes = EventSystem(scenario, profile).replay(seed, decided[env])
                left = [
                    compute_cost(scenario.objective, o)
                    for o in outcomes
                    if o.request_id in decided[env].keys() - ended[env]
                ]
                undecided_s = np.delete(
                    draw_requests(scenario.workload, seed, 1).arrival_s, list(decided[env])
                )
                waited_s = (sim.at_s[env] - undecided_s).clip(0).sum()
                longest_wait_s = max(longest_wait_s, waited_s)
                assert pending[env] == pytest.approx(
                    sum(left) + scenario.objective.latency_per_s * waited_s, abs=1e-9
                )
                assert left
    assert longest_wait_s > 0.01


def test_errors_may_be_expectations() -> None:
    """With `expected_error` a prediction costs its exit's average error, otherwise 0 or 1 times the
    weight of errors.
    """
    scenario, profile = changed(topology__hedge=False), make_profile()
    decisions = list_valid_decisions(profile)
    actions = random_actions(len(decisions))
    sims = [
        VectorSim(
            scenario, profile, NUM_ENVS, decisions=decisions, expected_error=flag, pool_size=1
        )
        for flag in (False, True)
    ]
    realised, expected = (run_episode(sim, actions) for sim in sims)
    answered, error = realised.answered, scenario.objective.error
    difference = (realised.cost - expected.cost)[answered]
    average = error * np.array(sims[0].cost_model.expected_error)[actions][answered]
    np.testing.assert_allclose(
        np.abs(difference + average) * np.abs(difference + average - error), 0.0, atol=1e-9
    )
    assert (realised.cost[~answered] == expected.cost[~answered]).all()


def test_the_action_set_is_the_default() -> None:
    """By default, actions are the action set's decisions."""
    sim = VectorSim(busy_scenario(), make_profile(), 1)
    assert 1 < len(sim.decisions) <= 64
    assert sim.decisions == sim.cost_model.decisions


def test_impossible_demands_are_refused() -> None:
    """Wrong actions, a wrong number of seeds, and a profile without the split raise errors."""
    profile: Profile = make_profile()
    sim = VectorSim(busy_scenario(), profile, 2, pool_size=1)
    sim.reset(SEEDS)
    for actions in ([0], [0, -1], [0, len(sim.decisions)]):
        with pytest.raises(InvalidDecision, match="expected 2 actions"):
            sim.step(np.array(actions))
    with pytest.raises(ValueError, match="one seed for each"):
        VectorSim(busy_scenario(), profile, 2, decisions=list_valid_decisions(profile)).reset([1])
    with pytest.raises(InvalidProfile, match="no accuracy"):
        VectorSim(busy_scenario(), profile, 2, split="unheard-of")
