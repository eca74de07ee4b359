"""A small offloading problem with a known optimum, for which a greedy policy is far from optimal.

Requests arrive at random intervals of 0.5, 1 or 1.5 time units. Each runs on the edge with the deep
model (1.5 units of work), on the edge with an early exit (0.5 units, more errors), or on the device
(slow, no queue). On the edge it waits for the backlog w:

    deep    PER_UNIT * (w + 1.5)
    early   PER_UNIT * (w + 0.5) + ERROR
    device  DEVICE

For the request itself, deep is always cheaper than early, but its work delays all later requests.
Greedy fills the queue until the device costs no more. The optimum, found by value iteration over
the backlog, keeps the queue short.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space
from numpy.typing import NDArray

from drlctl.envs.offload import FeatureDict

UNIT = 0.5
"""The backlog is a multiple of this."""
MAX_BACKLOG = 6.0
PER_UNIT, ERROR, DEVICE = 0.2, 0.35, 0.8
WORK = np.array([1.5, 0.5, 0.0])
"""Work of deep, early and device."""
GAPS = np.array([0.5, 1.0, 1.5])
STEPS, GAMMA = 100, 0.95
BACKLOGS = np.arange(0, MAX_BACKLOG + UNIT, UNIT)


def costs(backlog: NDArray[np.float64]) -> NDArray[np.float64]:
    """Cost of a request by candidate, [N, 3].

    The backlog counts as at most that of a full queue.
    """
    base = PER_UNIT * WORK + np.array([0.0, ERROR, DEVICE])
    full = (backlog[:, None] + WORK > MAX_BACKLOG) & (WORK > 0)
    return base + PER_UNIT * backlog[:, None] * (WORK > 0) + 2.0 * full


class SharedQueue(VectorEnv[FeatureDict, NDArray[np.int64], NDArray[Any]]):
    """N edges as a vector environment. `group_size` adjacent ones have the same arrivals."""

    metadata: dict[str, Any] = {"autoreset_mode": AutoresetMode.SAME_STEP, "render_modes": []}  # noqa: RUF012

    def __init__(self, num_envs: int, group_size: int = 1) -> None:
        self.num_envs = num_envs
        self.group_size = group_size
        self.single_action_space = spaces.Discrete(len(WORK))
        self.single_observation_space = spaces.Dict(
            {
                "state": spaces.Box(-10, 10, (2,), np.float32),
                "candidates": spaces.Box(-10, 10, (3, 3), np.float32),
                "mask": spaces.Box(0, 1, (3,), np.int8),
            }
        )
        self.action_space = batch_space(self.single_action_space, num_envs)
        self.observation_space = batch_space(self.single_observation_space, num_envs)
        self._backlog = np.zeros(num_envs)
        self._step = np.zeros(num_envs, dtype=np.int64)

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[FeatureDict, dict[str, Any]]:
        """Empty the queues, and start each environment at another step of its episode."""
        super().reset(seed=seed)
        self._backlog[:] = 0
        self._step[:] = self.np_random.integers(
            STEPS, size=self.num_envs // self.group_size
        ).repeat(self.group_size)
        return features(self._backlog), {}

    def step(
        self, actions: NDArray[np.int64]
    ) -> tuple[FeatureDict, NDArray[Any], NDArray[np.bool_], NDArray[np.bool_], dict[str, Any]]:
        """Charge the request, queue its work, and let the time to the next one pass."""
        reward = -costs(self._backlog)[np.arange(self.num_envs), actions]
        gap = self.np_random.choice(GAPS, self.num_envs // self.group_size).repeat(self.group_size)
        self._backlog = np.maximum(np.minimum(self._backlog + WORK[actions], MAX_BACKLOG) - gap, 0)
        self._step += 1
        done = self._step >= STEPS
        self._backlog[done] = 0
        self._step[done] = 0
        return features(self._backlog), reward, done, np.zeros_like(done), {}


def features(backlog: NDArray[np.float64]) -> FeatureDict:
    """The policy's features for backlogs [N]."""
    cost = costs(backlog)
    regret = cost - cost.min(axis=1, keepdims=True)
    work = np.broadcast_to(WORK, regret.shape)
    at_edge = np.broadcast_to(WORK > 0, regret.shape)
    return {
        "state": np.stack([backlog / MAX_BACKLOG, np.ones(len(backlog))], axis=1).astype(
            np.float32
        ),
        "candidates": np.stack([regret, work, at_edge], axis=2).astype(np.float32),
        "mask": np.ones(regret.shape, dtype=np.int8),
    }


def transitions() -> NDArray[np.float64]:
    """Transition probabilities of the backlog, [B, A, B]."""
    result = np.zeros((len(BACKLOGS), len(WORK), len(BACKLOGS)))
    for index, backlog in enumerate(BACKLOGS):
        for action, work in enumerate(WORK):
            for gap in GAPS:
                after = max(min(backlog + work, MAX_BACKLOG) - gap, 0.0)
                result[index, action, round(after / UNIT)] += 1 / len(GAPS)
    return result


def best_policy() -> NDArray[np.int64]:
    """The optimal action for each backlog, [B], by value iteration."""
    value = np.zeros(len(BACKLOGS))
    chain = transitions()
    for _ in range(1000):
        value = (costs(BACKLOGS) + GAMMA * chain @ value).min(axis=1)
    return np.asarray((costs(BACKLOGS) + GAMMA * chain @ value).argmin(axis=1))


def mean_cost(policy: NDArray[np.int64]) -> float:
    """Exact long-run cost per request of a policy [B], from the stationary distribution of its
    Markov chain.
    """
    rows = np.arange(len(BACKLOGS))
    chain = transitions()[rows, policy]
    share = np.full(len(BACKLOGS), 1 / len(BACKLOGS))
    for _ in range(5000):
        share = share @ chain
    return float(share @ costs(BACKLOGS)[rows, policy])
