"""A heuristic of your own.  As a script, it is compared with greedy on the same simulated requests."""

import numpy as np

from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.runtime.messages import Decision, Observation


class Frugal:
    """Runs the full network where the device needs the least energy, among the decisions that probably meet the deadline."""

    name = "frugal"

    def __init__(self, decisions: CostModel, catalogue: CostModel) -> None:
        """`decisions`: all valid decisions; `catalogue`: at most 64 of them, among which learned policies choose."""
        self.decisions = catalogue.decisions
        self.predictor = Predictor(catalogue)
        last_exit = max(decision.exit for decision in self.decisions)
        self.is_full = np.array([decision.exit == last_exit for decision in self.decisions])

    def reset(self, seed: int) -> None:
        """Start an episode.  This policy draws no random numbers."""

    def decide(self, observation: Observation) -> Decision:
        """Called for each request."""
        predicted = self.predictor.predict_one(observation)  # arrays with one value per decision
        suitable = predicted.allowed & self.is_full & (predicted.miss < 0.5)
        if suitable.any():
            return self.decisions[np.where(suitable, predicted.energy_joules, np.inf).argmin()]
        return self.decisions[np.where(predicted.allowed, predicted.latency_s, np.inf).argmin()]


def compare_with_greedy() -> None:
    """Print the difference in cost with its interval."""
    from drlctl.agents.heuristics import HEURISTICS
    from drlctl.envs.cost.catalogue import catalogued
    from drlctl.envs.cost.model import build_cost_model
    from drlctl.envs.make import resolve
    from drlctl.envs.objective import cost
    from drlctl.envs.simulation.event_driven.system import EventSystem
    from drlctl.experiments.results.stats import mean_interval
    from drlctl.experiments.running.rollout import run_episode

    scenario, profile = resolve("congested", None)
    cost_models = build_cost_model(profile, scenario), catalogued(scenario, profile)
    policies = Frugal(*cost_models), HEURISTICS["greedy"](*cost_models)
    system = EventSystem(scenario, profile, split="test")
    differences = []
    for seed in range(5):
        costs = []
        for policy in policies:
            outcomes = sorted(run_episode(system, policy, seed).outcomes, key=lambda outcome: outcome.request_id)
            costs.append(np.array([cost(scenario.objective, outcome) for outcome in outcomes]))
            print(f"seed {seed}  {policy.name:<6}  mean cost {costs[-1].mean():.3f}")
        differences.append(costs[0] - costs[1])
    difference = mean_interval(differences)
    print(f"frugal minus greedy: {difference.mean:+.3f} per request, 95 % interval {difference.low:+.3f} to {difference.high:+.3f}")


if __name__ == "__main__":
    compare_with_greedy()
