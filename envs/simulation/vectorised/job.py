"""The rounds of a training job beside the requests, in N environments, computed without a loop over local steps.

    weights arrive --> tau local steps on the device --> update on the uplink --> aggregation --> weights to the device

Requests interrupt local steps, as on the nodes (runtime/training/worker.py), so local steps never delay requests on the device.  W seconds
of local steps that begin at time r, on a device busy with requests until f, end at max(r, f) + W.  If a request arrives before that, the
rest continues after it.

The update waits on the uplink like any payload (envs/simulation/vectorised/network.py).  The weights on the downlink and the answers of
requests do not delay each other.  Messages of the job have no jitter.  No training takes place after the episode's last arrival.
"""

from __future__ import annotations

import numpy as np

from drlctl.envs.cost.training_job import TrainingJob
from drlctl.envs.simulation.job_rounds import JobRounds
from drlctl.envs.simulation.vectorised.job_view import JobObserver
from drlctl.runtime.messages import TauSpec

NEVER = np.inf


class JobRun(JobRounds):
    """The training job of N environments with the times of its rounds."""

    def __init__(self, job: TrainingJob, num_envs: int) -> None:
        super().__init__(job, num_envs)
        self._job_view = JobObserver(num_envs)
        self.start(np.full(num_envs, NEVER), None)

    def start(self, last_s: np.ndarray, tau: TauSpec | None) -> None:
        """Start the job with the weights on the device at time 0.  It ends at `last_s` [N].  `tau` as for JobRounds."""
        self.restart(tau)
        self._last_s = last_s
        num = self.num_envs
        self._left_s = self.work_s(np.arange(num))
        self._ready_s = np.zeros(num)  # end of the idle time that was used for training, or arrival of the weights
        self.handed_s = np.full(num, NEVER)
        """Time at which the update joins the uplink's queue; NEVER during local steps and after it was sent."""
        self._aggregated_s = np.full(num, NEVER)
        self._lands_s = np.zeros(num)
        self._job_view.start(self.tau_now, self.loss)
        self._acknowledged = [(np.full(num, -NEVER), np.ones(num)) for _ in range(2)]

    def decide(self, taus: np.ndarray, which: np.ndarray, now_s: np.ndarray) -> None:
        """Apply the taus of decisions at `now_s` [N] in the environments `which`.  See `set_tau`."""
        self.set_tau(taus, which)
        self._job_view.decided(now_s, which)

    def observe(self, now_s: np.ndarray) -> np.ndarray:
        """The devices' view of the job at `now_s` [N], with the rows JOB_ROWS, [10, N].  Call `compute` up to `now_s` first."""
        return self._job_view.observe(now_s, self._left_s / self.job.step_s, self.outstanding_bytes(now_s))

    def compute(self, until_s: np.ndarray, busy_s: np.ndarray) -> None:
        """Train until `until_s` [N] on devices that are busy with requests until `busy_s` [N].  No request arrives before `until_s`."""
        until_s = np.minimum(until_s, self._last_s)
        over = (self._aggregated_s <= until_s).nonzero()[0]
        if len(over):
            self._begin_next(over)
        begin_s = np.maximum(busy_s, self._ready_s)
        done_s = begin_s + self._left_s
        trains = (self._left_s > 0) & (begin_s < until_s)
        done = trains & (done_s <= until_s)
        self._left_s = np.where(done, 0.0, self._left_s - (until_s - begin_s) * (trains & ~done))
        np.copyto(self._ready_s, until_s, where=trains & ~done)
        np.copyto(self.handed_s, done_s, where=done)

    def sent(
        self, envs: np.ndarray, sending_s: np.ndarray, acknowledged_s: np.ndarray, aggregated_s: np.ndarray, landed_s: np.ndarray
    ) -> None:
        """Store the times of updates that were sent in these environments, [n] each.

        `sending_s`: duration of sending.  `acknowledged_s`: arrival of the acknowledgement at the device.  `aggregated_s`: end of the
        round.  `landed_s`: arrival of the new weights at the device.
        """
        self.handed_s[envs] = NEVER
        self._aggregated_s[envs] = aggregated_s
        self._ready_s[envs] = landed_s
        self._lands_s[envs] = landed_s
        (last_s, last_rate), (before_s, before_rate) = self._acknowledged
        before_s[envs] = last_s[envs]
        before_rate[envs] = last_rate[envs]
        last_s[envs] = acknowledged_s
        last_rate[envs] = self.up_bytes / sending_s

    def _begin_next(self, envs: np.ndarray) -> None:
        """Begin the next rounds of these environments."""
        drift = self.aggregate(envs, self._aggregated_s[envs])
        self._left_s[envs] = self.work_s(envs)
        self._aggregated_s[envs] = NEVER
        self._job_view.begin(envs, self._lands_s[envs], self.tau_now[envs], self.loss[envs], drift)

    def outstanding_bytes(self, now_s: np.ndarray) -> np.ndarray:
        """Bytes of the update that waits for the uplink or is not yet acknowledged, [N]."""
        waits: np.ndarray = self.up_bytes * (self._acknowledged[0][0] > now_s)
        return waits

    def measured(self, now_s: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Time and result of the last update's rate measurement, as known at `now_s` [N].  The time is -inf if there is none."""
        (last_s, last_rate), (before_s, before_rate) = self._acknowledged
        known = last_s <= now_s
        return np.where(known, last_s, before_s), np.where(known, last_rate, before_rate)
