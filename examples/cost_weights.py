"""Show how greedy's decisions change with the weight of the device's energy in the cost.

A higher weight also lowers the latency here, because greedy then leaves the network at its first exit or computes on the edge.  Both
take less time than the full network on the device.  The price is accuracy.
"""

import msgspec
import numpy as np

from drlctl.agents.heuristics import HEURISTICS
from drlctl.envs.cost.catalogue import catalogued
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.make import resolve
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.running.rollout import run_episode

scenario, profile = resolve("cellular", None)
print("energy weight  energy mJ  latency ms  accuracy")
for weight in (0.2, 5.0):
    objective = msgspec.structs.replace(scenario.objective, energy_per_joule=weight)
    changed = msgspec.structs.replace(scenario, objective=objective)
    greedy = HEURISTICS["greedy"](build_cost_model(profile, changed), catalogued(changed, profile))
    outcomes = run_episode(EventSystem(changed, profile, split="test"), greedy, seed=1).outcomes
    energy_mj = 1e3 * np.mean([outcome.energy_joules for outcome in outcomes])
    latency_ms = 1e3 * np.mean([outcome.latency_s for outcome in outcomes])
    accuracy = np.mean([outcome.correct is True for outcome in outcomes])
    print(f"{weight:13}  {energy_mj:9.1f}  {latency_ms:10.1f}  {accuracy:8.1%}")
