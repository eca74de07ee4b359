"""The episode loop of tuning, which plays many simulated episodes side by side."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.runtime.messages import Decision, TauSpec
from drlctl.runtime.profiling.profile import Profile

Act = Callable[[RawState], NDArray[Any]]
"""N observations -> their actions [N]; or [2, N], with the indices of a training job's taus."""


def play_episodes(
    sim: VectorSim | EventSim,
    seeds: NDArray[np.int64],
    act: Act,
    *,
    with_job: bool = False,
    tau: TauSpec | None = None,
) -> NDArray[np.float64]:
    """The mean cost per request in each episode, [N].

    `with_job` subtracts the reward for a training job's progress, and `tau` is that job's rule.
    """
    raw = sim.reset(seeds, tau)
    cost: NDArray[np.float64] = np.zeros(sim.num_envs)
    for _ in range(sim.num_requests):
        step = sim.step(*np.atleast_2d(act(raw)))
        cost = cost - step.reward if with_job else cost + step.job_reward - step.reward
        raw = step.raw
    return cost / sim.num_requests


class FactorTrial:
    """Lets each of C sets of factors play the same episodes, whose seeds are given."""

    def __init__(
        self,
        scenario: Scenario,
        profile: Profile,
        decisions: Sequence[Decision],
        num_sets: int,
        seeds: Sequence[int],
    ) -> None:
        self._num_episodes = len(seeds)
        self._seeds = np.tile(seeds, num_sets)
        self._sim = choose_simulator(scenario)(
            scenario,
            profile,
            len(self._seeds),
            decisions=decisions,
            expected_error=True,
            pool_size=1,
        )
        self.cost_model = self._sim.cost_model

    def repeat_by_env(self, factors: FloatArray) -> NDArray[np.float32]:
        """Give each environment the row of its set: [C, F] -> [N, F]."""
        return np.repeat(factors, self._num_episodes, axis=0).astype(np.float32)

    def play(self, act: Act) -> FloatArray:
        """The mean cost per request with each set, [C], without the reward of a training job."""
        costs = play_episodes(self._sim, self._seeds, act)
        return costs.reshape(-1, self._num_episodes).mean(axis=1)
