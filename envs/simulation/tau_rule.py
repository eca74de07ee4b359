"""The rule that sets the tau of a simulated job's rounds: a controller's decisions, a fixed tau, or adaptive tau.

As in live jobs, adaptive tau has a cost: clients compute one more gradient per round, and send the gradient of their first step with the
update.  Its estimates come from the convergence model.
"""

from __future__ import annotations

from drlctl.envs.cost.training_job import TrainingJob
from drlctl.runtime.messages import TauSpec
from drlctl.runtime.training.profile.convergence import ConvergenceState
from drlctl.runtime.training.tau.control import MORE_BYTES, MORE_GRADIENTS, AdaptiveTau, RoundReport

OVER = 0
"""Value in place of a tau if the budget is spent."""


class TauRule:
    """The rule of a `TauSpec` in N environments."""

    def __init__(self, job: TrainingJob, spec: TauSpec | None, num_envs: int) -> None:
        """`spec`: None if a controller decides all taus after the first."""
        self._job = job
        self._adaptive: AdaptiveTau | None = None
        self.may_decide = spec is None or spec.rule == "decided"
        """Whether a controller sets the taus."""
        self.first_tau = spec.tau if spec is not None else job.tau
        self.more_steps, self.up_bytes = 0, job.up_bytes
        if spec is not None and spec.rule == "adaptive":
            self._adaptive = AdaptiveTau(learning_rate=job.learning_rate, budget=spec.budget_s, phi=spec.phi, max_tau=spec.max_tau)
            self._states = [self._adaptive.start()] * num_envs
            self.first_tau = self._states[0].tau
            self.more_steps, self.up_bytes = MORE_GRADIENTS, job.up_bytes + MORE_BYTES

    @property
    def adapts(self) -> bool:
        """Whether the rule is adaptive tau, so that `after_round` must be called."""
        return self._adaptive is not None

    def after_round(self, env: int, before: ConvergenceState, tau: int, lasted_s: float) -> int | None:
        """The next tau after a round with `tau` that began at `before` and took `lasted_s`.

        It is OVER if the budget is spent, and None if the tau does not change.
        """
        if self._adaptive is None:
            return None
        step_s = self._job.step_s
        surface = self._job.convergence.surface(before, tau, self._job.learning_rate)
        report = RoundReport(step_cost=step_s, aggregation_cost=max(lasted_s - tau * step_s, 1e-3), spent=lasted_s, surface=surface)
        state = self._states[env] = self._adaptive.next(self._states[env], report)
        return OVER if state.finished else state.tau
