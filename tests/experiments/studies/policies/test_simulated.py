"""Tests of evaluations on many simulated episodes."""

from __future__ import annotations

import io

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.policy import Policy
from drlctl.envs.cost.catalogue import catalogued
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.make import resolve
from drlctl.envs.pairing import Pair
from drlctl.experiments.studies.policies.simulated import FIRST_SEED, Outcomes, simulate, summarise_simulated
from drlctl.experiments.studies.policies.simulated_table import print_simulated
from drlctl.runtime.messages import Decision, Observation
from drlctl.runtime.profiling.profile import Overheads

SEEDS = range(FIRST_SEED, FIRST_SEED + 3)


class OneByOne:
    """A policy without its method for batches."""

    def __init__(self, policy: Policy) -> None:
        self.name, self._policy = policy.name, policy

    def reset(self, seed: int) -> None:
        """Start an episode."""
        self._policy.reset(seed)

    def decide(self, observation: Observation) -> Decision:
        """The policy's decision."""
        return self._policy.decide(observation)


@pytest.fixture(scope="module")
def short() -> Pair:
    """`congested` with episodes of 60 requests, without the runtime's overheads, which the simulators place differently."""
    scenario, profile = resolve("congested", None)
    profile = msgspec.structs.replace(profile, overheads=Overheads())
    return Pair(msgspec.structs.replace(scenario, workload=msgspec.structs.replace(scenario.workload, num_requests=60)), profile)


@pytest.mark.parametrize("name", ["greedy", "cloud-only"])
def test_both_simulators_give_the_same_table(short: Pair, name: str) -> None:
    """A policy has the same costs and quantities whether it decides requests together or one by one."""
    policy = HEURISTICS[name](build_cost_model(short.profile, short.scenario), catalogued(*short))
    together, one_by_one = (simulate(*short, each, SEEDS, policy) for each in (policy, OneByOne(policy)))
    assert (together.together, one_by_one.together) == (True, False)
    assert together.cost == pytest.approx(one_by_one.cost, abs=1e-6)
    for quantity, values in together.quantities.items():
        assert values == pytest.approx(one_by_one.quantities[quantity], abs=1e-6), quantity


def outcomes(costs: np.ndarray) -> Outcomes:
    """Outcomes of one request per episode with these costs."""
    found = Outcomes(len(costs), 1, together=True)
    found.cost[:, 0] = costs
    return found


def test_trainings_are_one_row_with_a_longer_interval(short: Pair) -> None:
    """The interval of a policy that was trained several times includes the differences between its trainings."""
    costs = np.random.default_rng(0).gamma(4, 0.25, size=100)
    found = {
        "greedy": [outcomes(costs)],
        "steady": [outcomes(0.8 * costs), outcomes(0.8 * costs), outcomes(0.8 * costs)],
        "lucky": [outcomes(0.5 * costs), outcomes(0.8 * costs), outcomes(1.1 * costs)],
    }
    summary = summarise_simulated(short.scenario, range(100), found, "greedy")
    steady, lucky, greedy = (summary.policies[name].difference for name in ("steady", "lucky", "greedy"))
    assert greedy is None
    assert steady is not None
    assert lucky is not None
    assert steady.relative is not None
    assert (steady.relative.low, steady.relative.high) == pytest.approx((-0.2, -0.2))
    assert (steady.verdict, lucky.verdict) == ("cheaper", "unclear")
    assert summary.policies["lucky"].trainings == 3
    stream = io.StringIO()
    print_simulated([summary, summary], stream, wide=True)
    assert "100 SIMULATED episodes" in stream.getvalue()
    assert "-20.0% (-20.0% to -20.0%)" in stream.getvalue()
