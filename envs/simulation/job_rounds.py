"""The rounds of a simulated training job: tau, compute time and loss.

In each round of federated learning, a client takes tau gradient steps (local steps), and the server
then aggregates the updates. Tau is fixed, set by a policy's decisions, or set by the adaptive rule,
which also ends the job when its time budget is spent. No network is trained here: a convergence
model, `job.convergence`, gives the loss after each round.

The times of the rounds are in `compiled/local_steps.py` and `event_driven/job.py`.

As in live jobs, adaptive tau has a cost: clients compute one more gradient per round, and send the
gradient of their first step with the update. Its estimates come from the convergence model.
"""

from __future__ import annotations

import numpy as np

from drlctl.envs.cost.training_job import TrainingJob
from drlctl.envs.system import JobReport
from drlctl.runtime.messages import TauSpec
from drlctl.runtime.training.tau.adaptive import LossSurface
from drlctl.runtime.training.tau.control import MORE_BYTES, MORE_GRADIENTS, AdaptiveTau, RoundReport

OVER = 0
"""Marker that replaces the tau once the adaptive rule's budget is spent."""


class JobRounds:
    """One training job in each of N environments. Arrays are [N] unless stated otherwise."""

    def __init__(self, job: TrainingJob, num_envs: int, tau: TauSpec | None = None) -> None:
        self.job = job
        self.num_envs = num_envs
        self.restart(tau)

    def restart(self, tau: TauSpec | None) -> None:
        """Start the job anew in all environments.

        `tau` is the rule that sets tau. If it is None, decisions set it.
        """
        job = self.job
        num_envs = self.num_envs
        self._may_decide = tau is None or tau.rule == "decided"
        self._tau = np.full(num_envs, job.tau if tau is None else tau.tau)
        """Local steps of the next round, or OVER."""
        self._adaptive: AdaptiveTau | None = None
        self._more_steps = 0
        self.up_bytes = job.up_bytes
        """Size of an update."""
        if tau is not None and tau.rule == "adaptive":
            self._adaptive = AdaptiveTau(
                learning_rate=job.learning_rate,
                budget=tau.budget_s,
                phi=tau.phi,
                max_tau=tau.max_tau,
            )
            self._states = [self._adaptive.start()] * num_envs
            self._tau[:] = self._states[0].tau
            self._more_steps = MORE_GRADIENTS
            self.up_bytes += MORE_BYTES

        self.tau_now = self._tau.copy()
        """Local steps of the present round."""
        self.num_rounds = np.zeros(num_envs, dtype=np.int64)
        """Aggregated rounds."""
        self.num_steps = np.zeros(num_envs, dtype=np.int64)
        """The local steps of each client in the aggregated rounds."""
        self.began_s = np.zeros(num_envs)
        """Start of the present round: the last aggregation."""
        self._runs = job.convergence.start(num_envs)
        self.loss = self._runs.loss
        """Loss of the global weights. `_runs.advance` changes this array in place."""
        self.initial_loss = self.loss.copy()
        self._reported_loss = self.loss.copy()

    def set_tau(self, taus: np.ndarray, which: np.ndarray) -> None:
        """Use `taus` from the next round on in the environments `which`.

        This has no effect if another rule sets tau.
        """
        if self._may_decide:
            np.copyto(self._tau, taus, where=which)

    def compute_work_s(self, envs: np.ndarray) -> np.ndarray:
        """[n] compute seconds of the present round on the device; 0 if the budget is spent."""
        steps = self.tau_now[envs] + self._more_steps
        return np.where(self._tau[envs] == OVER, 0.0, steps * self.job.step_s)

    def aggregate(self, envs: np.ndarray, at_s: np.ndarray) -> np.ndarray:
        """End the rounds of these environments at `at_s` [n], and begin the next ones.

        Returns the client drift [n], 0..1.
        """
        drift, surfaces = self._runs.advance(
            envs, self.tau_now[envs], compare=self._adaptive is not None
        )
        self.num_rounds[envs] += 1
        self.num_steps[envs] += self.tau_now[envs]
        if self._adaptive is not None:
            self._adapt(self._adaptive, envs, surfaces, at_s - self.began_s[envs])
        self.tau_now[envs] = np.maximum(self._tau[envs], 1)
        self.began_s[envs] = at_s
        return drift

    def _adapt(
        self,
        rule: AdaptiveTau,
        envs: np.ndarray,
        surfaces: list[LossSurface | None],
        lasted_s: np.ndarray,
    ) -> None:
        """Set the next taus from the rounds that gave these estimates and took `lasted_s`."""
        job = self.job
        for column, env in enumerate(envs.tolist()):
            tau = int(self.tau_now[env])
            spent_s = float(lasted_s[column])
            aggregation_s = max(spent_s - tau * job.step_s, 1e-3)
            report = RoundReport(
                step_cost=job.step_s,
                aggregation_cost=aggregation_s,
                spent=spent_s,
                surface=surfaces[column],
            )
            state = self._states[env] = rule.next(self._states[env], report)
            self._tau[env] = OVER if state.finished else state.tau

    def take_loss_drop(self) -> np.ndarray:
        """Decrease of the loss since the last call or the start; negative if it rose."""
        drop: np.ndarray = self._reported_loss - self.loss
        self._reported_loss = self.loss.copy()
        return drop

    def report(self, env: int) -> JobReport:
        """Results of one environment's job so far."""
        return JobReport(
            num_rounds=int(self.num_rounds[env]),
            num_steps=int(self.num_steps[env]),
            initial_loss=float(self.initial_loss[env]),
            final_loss=float(self.loss[env]),
        )
