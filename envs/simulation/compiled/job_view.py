"""The devices' view of the training job, which is updated when the weights of a round arrive.

The job is federated: in each round, the device gets weights, takes tau gradient steps (local
steps), and sends an update. The view is the part of an observation that describes this job. job.py
feeds it, with a column for each of N environments. A policy may choose tau. That choice is due once
in each round, and again when the last one is `TAU_VALID_S` old.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.training.federated.job_view import TAU_VALID_S

_NUM_ROUNDS, _TAU, _LANDED, _LASTED, _LOSS, _DROP, _DRIFT, _OVERHEAD = range(8)
"""Rows of a round.

Its weights arrive at _LANDED. _LASTED, _DROP (of the loss), _DRIFT and _OVERHEAD describe the round
before it.
"""


class JobObserver:
    """The view of N devices, with the rows JOB_ROWS of envs/observation_batch.py.

    It keeps the latest round and the one before, because a device still sees the earlier round
    until the new weights have landed.
    """

    def __init__(self, num_envs: int, step_s: float) -> None:
        self._step_s = step_s
        self._present, self._before = np.zeros((2, 8, num_envs))
        self._decided, self._decided_at_s = np.zeros((2, num_envs))
        """[N] each: the number of the round in which a decision last set tau, and when it did."""

    def start(self, tau: np.ndarray, loss: np.ndarray) -> None:
        """Begin the first round with `tau` and `loss` [N]. Its weights are there at time 0."""
        self._present[:] = 0.0
        self._present[_TAU] = tau
        self._present[_LOSS] = loss
        self._before[:] = self._present
        self._decided[:] = -1.0

    def begin(
        self,
        envs: np.ndarray,
        landed_s: np.ndarray,
        tau: np.ndarray,
        loss: np.ndarray,
        drift: np.ndarray,
    ) -> None:
        """Begin the next round of these environments, [n] each.

        `landed_s`: arrival of its weights. `drift`: client drift of the last round.
        """
        before = self._present[:, envs]
        self._before[:, envs] = before
        number = before[_NUM_ROUNDS] + 1
        lasted_s = landed_s - before[_LANDED]
        drop = before[_LOSS] - loss
        overhead = np.maximum(lasted_s / self._step_s - before[_TAU], 0.0)
        self._present[:, envs] = np.stack(
            [number, tau, landed_s, lasted_s, loss, drop, drift, overhead]
        )

    def observe(
        self, now_s: np.ndarray, steps_left: np.ndarray, outstanding_bytes: np.ndarray
    ) -> np.ndarray:
        """The view at `now_s`, [11, N].

        `steps_left`: local steps of the latest round that are not complete.
        """
        landed = self._present[_LANDED] <= now_s
        known = np.where(landed, self._present, self._before)
        # The earlier round has no steps left. The 1e-6 keeps a rounding error from hiding a
        # complete step.
        done = np.maximum(np.floor(known[_TAU] - np.where(landed, steps_left, 0.0) + 1e-6), 0.0)
        is_tau_due = (known[_NUM_ROUNDS] > self._decided) | (
            now_s - self._decided_at_s >= TAU_VALID_S
        )
        return np.stack(
            [
                known[_NUM_ROUNDS],
                known[_TAU],
                done,
                now_s - known[_LANDED],
                known[_LASTED],
                known[_LOSS],
                known[_DROP],
                known[_DRIFT],
                outstanding_bytes,
                is_tau_due.astype(np.float64),
                known[_OVERHEAD],
            ]
        )

    def note_decision(self, now_s: np.ndarray, which: np.ndarray) -> None:
        """Record that decisions at `now_s` set a tau, `which` bool [N]."""
        landed = self._present[_LANDED] <= now_s
        known = np.where(landed, self._present[_NUM_ROUNDS], self._before[_NUM_ROUNDS])
        np.copyto(self._decided, known, where=which)
        np.copyto(self._decided_at_s, now_s, where=which)
