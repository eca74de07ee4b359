"""Environment steps per second of the compiled and the event-driven simulator on one core.

    python -m benchmarks.performance.sim_speed [NUM_ENVS] [SCENARIO]

Decisions are recorded beforehand from the queue price, so that queues are as long as in training.
Rates are per second of processor time, best and median of several episodes.
"""

from __future__ import annotations

import os

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import statistics
import sys
import time
from collections.abc import Callable

import numpy as np
from msgspec.structs import replace

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.make import resolve
from drlctl.envs.simulation.compiled.simulator import SimStep, VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim

NUM_EPISODES = 12
FLEET = 64
NUM_BY_EVENTS = 4
"""Environments of the event-driven simulator.

It runs them one after another, so its rate does not depend on their number.
"""


def main(num_envs: int = 256, scenario_name: str = "congested") -> None:
    scenario, profile = resolve(scenario_name, None)
    sim = VectorSim(scenario, profile, num_envs)
    encoder = Encoder(sim.cost_model)
    started_s = time.process_time()
    sim.reset(range(num_envs))
    print(
        f"{num_envs} environments, {len(sim.decisions)} candidates, {sim.num_requests} requests per"
        " episode"
    )
    print(f"reset with new seeds: {time.process_time() - started_s:.2f} s")
    actions = recorded(sim)

    def step_only(step: SimStep) -> None: ...

    measure("simulator", sim, actions, step_only)
    measure("simulator and features", sim, actions, lambda step: encoder.encode(step.raw))
    measure("simulator and pending costs", sim, actions, lambda step: sim.pending_cost)
    if scenario.job is None:
        fleet = replace(
            scenario,
            topology=replace(scenario.topology, num_devices=FLEET),
            workload=replace(scenario.workload, num_requests=20),
        )
        many = VectorSim(fleet, profile, num_envs // 2)
        measure(
            f"simulator, {FLEET} devices in each of {many.num_envs} environments",
            many,
            recorded(many),
            step_only,
            num_episodes=3,
        )
    few = actions[:, :NUM_BY_EVENTS]
    by_events = EventSim(scenario, profile, few.shape[1], decisions=sim.decisions)
    by_events.reset(range(few.shape[1]))
    measure(
        f"event-driven simulator, {few.shape[1]} environments",
        by_events,
        few,
        step_only,
        num_episodes=3,
    )


def recorded(sim: VectorSim) -> np.ndarray:
    """The actions of one episode, [requests, environments]."""
    rule = QueuePrice(sim.cost_model)
    raw = sim.reset(range(sim.num_envs))
    actions = np.zeros((sim.num_requests, sim.num_envs), dtype=np.int64)
    for row in actions:
        row[:] = rule.choose(raw)
        raw = sim.step(row).raw
    return actions


def measure(
    label: str,
    sim: VectorSim | EventSim,
    actions: np.ndarray,
    use: Callable[[SimStep], object],
    num_episodes: int = NUM_EPISODES,
) -> None:
    """Time episodes in which `use` is called after each step."""
    rates = []
    for _ in range(num_episodes):
        started_s = time.process_time()
        for row in actions:
            use(sim.step(row))
        rates.append(actions.size / (time.process_time() - started_s))
    print(f"{label}: best {max(rates):,.0f} env steps/s, median {statistics.median(rates):,.0f}")


if __name__ == "__main__":
    main(*(kind(text) for kind, text in zip((int, str), sys.argv[1:], strict=False)))
