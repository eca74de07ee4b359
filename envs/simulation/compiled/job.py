"""The progress of the training job's rounds in N environments.

In each round, the device gets weights, takes tau gradient steps (local steps), and sends an update.
The times of the rounds come from the event loop (local_steps.py). No network is really trained.

`JobRounds` keeps tau and the loss. The loop and this module share one record for each environment,
`envs["steps"]`. This module writes the work of a round into it. The loop simulates that round, sets
`is_aggregated`, and stops, so that `begin_next` can plan the next one. Times in the records are on
the loop's clock, on which the episode starts at `zero_s`. The devices' view counts from the
episode's start.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.envs.cost.training_job import TrainingJob
from drlctl.envs.simulation.compiled.job_view import JobObserver
from drlctl.envs.simulation.job_rounds import JobRounds
from drlctl.envs.simulation.other_clients import OtherClients
from drlctl.runtime.messages import TauSpec


class JobRun(JobRounds):
    """The rounds of the training job in N compiled environments, and the devices' view of them."""

    def __init__(self, job: TrainingJob, num_envs: int) -> None:
        super().__init__(job, num_envs)
        self._job_view = JobObserver(num_envs, job.step_s)
        self.observed = np.empty(0)
        """The result of the last `observe`."""

    def start(
        self,
        envs: np.ndarray,
        last_s: np.ndarray,
        others: Sequence[OtherClients],
        tau: TauSpec | None,
    ) -> None:
        """Start the job in the records `envs` [N], with the weights on the device at time 0.

        It ends at `last_s` [N].

        `others`: the job's other clients in each environment. `tau`: the rule that sets the job's
        tau; None: decisions set it.
        """
        self.restart(tau)
        self._others = others
        steps = envs["steps"]
        steps["up_bytes"] = round(self.up_bytes)
        steps["down_bytes"] = round(self.job.down_bytes)
        steps["aggregation_s"] = self.job.aggregation_s
        steps["last_s"] = envs["zero_s"] + last_s
        self._plan(steps, np.arange(self.num_envs), envs["zero_s"])
        self._job_view.start(self.tau_now, self.loss)

    def begin_next(self, envs: np.ndarray) -> None:
        """Begin the next round in those of the records `envs` [N] that wait for it."""
        steps = envs["steps"]
        which = steps["is_aggregated"].nonzero()[0]
        zero_s = envs["zero_s"][which]
        drift = self.aggregate(which, envs["now_s"][which] - zero_s)
        steps["is_aggregated"][which] = False
        self._plan(steps, which, steps["lands_at_s"][which])
        self._job_view.begin(
            which, steps["lands_at_s"][which] - zero_s, self.tau_now[which], self.loss[which], drift
        )

    def _plan(self, steps: np.ndarray, which: np.ndarray, lands_at_s: np.ndarray) -> None:
        """Set the work of the next rounds, and when the other clients' updates arrive.

        The weights of these rounds arrive at `lands_at_s` [n].
        """
        steps["work_s"][which] = work_s = self.compute_work_s(which)
        sent = zip(which.tolist(), (lands_at_s + work_s).tolist(), strict=True)
        steps["others_at_s"][which] = [
            self._others[env].compute_last_arrival_s(self.up_bytes, at_s) for env, at_s in sent
        ]

    def decide(self, taus: np.ndarray, which: np.ndarray, now_s: np.ndarray) -> None:
        """Apply the taus of decisions at `now_s` [N] in the environments `which`. See `set_tau`."""
        self.set_tau(taus, which)
        self._job_view.note_decision(now_s, which)

    def observe(
        self, now_s: np.ndarray, left_s: np.ndarray, outstanding_bytes: np.ndarray
    ) -> np.ndarray:
        """The devices' view of the job, with the rows JOB_ROWS, [11, N].

        `left_s`: duration of the local steps that are left.
        """
        self.observed = self._job_view.observe(now_s, left_s / self.job.step_s, outstanding_bytes)
        return self.observed
