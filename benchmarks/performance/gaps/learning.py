"""The gaps of the Gymnasium environment and of federated aggregation."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import gymnasium
import numpy as np

from benchmarks.performance.gaps.meter import Gap, measure_s, run_python
from drlctl.runtime.messages import UpdateHeader
from drlctl.runtime.training.aggregation import find_aggregator
from drlctl.runtime.training.aggregation.update import Update

ENV = "drlctl/OffloadSim-v2"
FIRST_STEP = "import gymnasium, drlctl; env = gymnasium.make({!r}); env.reset(); env.step(0)"
NUM_ENVS, NUM_STEPS = 64, 300
NUM_CLIENTS, NUM_VALUES = 8, 10**7


def _measure_step_s(env: Any) -> float:
    """The CPU time of a step with a random allowed action, without the choice and the resets."""
    rng, used_s = np.random.default_rng(0), 0.0
    observation, _ = env.reset(seed=1)
    for _ in range(NUM_STEPS):
        mask = observation["mask"]
        action = (mask * (1 + rng.random(mask.shape))).argmax(-1)
        began_s = time.process_time()
        observation, _, terminated, truncated, _ = env.step(action)
        used_s += time.process_time() - began_s
        if np.ndim(terminated) == 0 and (terminated or truncated):
            observation, _ = env.reset()
    return used_s / NUM_STEPS


def list_environment_gaps() -> Iterator[Gap]:
    first_s, cart_pole_s = (
        measure_s(partial(run_python, FIRST_STEP.format(name))) for name in (ENV, "CartPole-v1")
    )
    yield Gap("a script up to the environment's first step", first_s, "CartPole's", cart_pole_s)

    many = gymnasium.make_vec(ENV, NUM_ENVS, scenario="congested")
    _measure_step_s(many)  # it may compile the simulator
    compiled_s = _measure_step_s(many) / NUM_ENVS
    step_s = _measure_step_s(gymnasium.make(ENV, scenario="congested"))
    yield Gap("a step of one environment", step_s, f"one of {NUM_ENVS} in `make_vec`", compiled_s)


def list_aggregation_gaps() -> Iterator[Gap]:
    weights = np.random.default_rng(0).standard_normal(NUM_VALUES, np.float32)
    deltas = np.stack([np.roll(weights, 1 + index) for index in range(NUM_CLIENTS)])
    updates = [
        Update(header=UpdateHeader(client=str(index), round=0, num_examples=10), delta=delta)
        for index, delta in enumerate(deltas)
    ]

    def average() -> None:
        total = weights.copy()
        for delta in deltas:
            total += delta * np.float32(1 / NUM_CLIENTS)

    ways = {
        "fedavg": ("a running sum", average),
        "krum": ("a Gram matrix", lambda: deltas @ deltas.T),
    }
    for name, (plain_way, plain) in ways.items():
        aggregator = find_aggregator(name)
        aggregate = partial(aggregator.aggregate, weights, updates, aggregator.start(NUM_VALUES))
        feature = f"`{name}` of {NUM_CLIENTS} x {NUM_VALUES // 10**6} million values"
        yield Gap(feature, measure_s(aggregate), plain_way, measure_s(plain))
