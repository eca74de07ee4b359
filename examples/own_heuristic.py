"""A heuristic of your own.

As a script, it is compared with greedy on the same simulated requests.
"""

import numpy as np

from drlctl import CostModel, Decision, Observation, Predictor


class Frugal:
    """Runs the full network where the device needs the least energy.

    It chooses among the decisions that probably meet the deadline.
    """

    name = "frugal"

    def __init__(self, decisions: CostModel, action_set: CostModel) -> None:
        """Prepare the policy.

        Args:
            decisions: All valid decisions.
            action_set: At most 64 of them, among which learned policies choose.
        """
        self.decisions = action_set.decisions
        self.predictor = Predictor(action_set)
        last_exit = max(decision.exit for decision in self.decisions)
        self.is_full = np.array([decision.exit == last_exit for decision in self.decisions])

    def reset(self, seed: int) -> None:
        """Start an episode. This policy draws no random numbers."""

    def decide(self, observation: Observation) -> Decision:
        """Called for each request."""
        predicted = self.predictor.predict_one(observation)  # arrays with one value per decision
        # Unmasked, and probably on time.
        suitable = predicted.allowed & self.is_full & (predicted.miss < 0.5)
        if suitable.any():
            return self.decisions[np.where(suitable, predicted.energy_joules, np.inf).argmin()]
        return self.decisions[np.where(predicted.allowed, predicted.latency_s, np.inf).argmin()]


if __name__ == "__main__":
    import drlctl

    summary = drlctl.evaluate("congested", ["greedy"], own={"frugal": Frugal}, episodes=10)
    for name, policy in summary.policies.items():
        print(f"{name:<6}  mean cost {policy.cost_mean:.3f}")
    print(f"frugal against greedy: {summary.policies['frugal'].difference.phrase}")
