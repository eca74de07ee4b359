"""Features of the training job that runs beside the requests.

The job adds fields to the state, and one candidate for each tau (local steps per round).

The agent chooses a tau when a round has begun, and again when its last choice is a second old. A
tau is then due. At other requests the mask allows only the tau of the first round, and the action
has no effect.

A `Field` has a name, a meaning, a unit by which the value is divided, and a range. In the meanings,
T is the workload's deadline.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.training_job import JobTraits
from drlctl.envs.features.field import BOUND, Field
from drlctl.envs.observation_batch import JOB_ROW, RawState

Array = npt.NDArray[np.floating[Any]]

JOB_FIELDS = (
    Field("job_rounds", "ln(1 + rounds so far)", "2", 0, BOUND),
    Field("job_log_tau", "ln(tau of the present round)", "2", 0, BOUND),
    Field("job_steps", "share of its steps that is done", "1", 0, 1),
    Field("job_since", "ln(1 + time since its weights came / T)", "2", 0, BOUND),
    Field("job_round", "ln(1 + time that the round before took / T)", "2", 0, BOUND),
    Field("job_log_loss", "ln(loss / initial loss)", "2", -BOUND, BOUND),
    Field("job_drop", "what the last round brought / loss before it", "1/4", -BOUND, BOUND),
    Field("job_drift", "how far clients came apart in the last round", "1", 0, 1),
    Field("job_outstanding", "share of the update that is on its way", "1", 0, 1),
    Field("job_due", "1 if a tau is to be decided", "1", 0, 1),
)
TAU_FIELDS = (
    Field("distance", "absolute value of ln(tau / tau of the first round)", "2", 0, BOUND),
    Field("log_tau", "ln(tau)", "2", 0, BOUND),
    Field("log_change", "ln(tau / tau of the present round)", "2", -BOUND, BOUND),
    Field("compute", "ln(1 + time of so many steps / T)", "2", 0, BOUND),
    Field(
        "send", "ln(1 + time of the update on the uplink at its estimated rate / T)", "2", 0, BOUND
    ),
    Field("uplink_share", "of a round's time in which the update is on the uplink", "1", 0, 1),
    Field("bias", "always 1", "1", 0, 1),
)
MIN_LOSS = 1e-6


class JobEncoder:
    """Computes the features of one training job."""

    def __init__(self, traits: JobTraits, deadline_s: float) -> None:
        self._traits = traits
        self._deadline_s = deadline_s
        taus = np.array(traits.taus, np.float64)
        self._log_taus = np.log(taus)
        self._compute_s = taus * traits.step_s
        self._distances = np.abs(np.log(taus / traits.tau)) / 2

    def encode(
        self, raw: RawState
    ) -> tuple[npt.NDArray[np.float32], npt.NDArray[np.float32], npt.NDArray[np.bool_]]:
        """Compute the job's features in N states.

        States without a job count as before its first round.

        Returns:
            JOB_FIELDS [N, fields], TAU_FIELDS [N, taus, fields], and the mask [N, taus].
        """
        num = raw.matrix.shape[1]
        job = raw.job if raw.job is not None else self._make_initial_job(num)
        is_due = job[JOB_ROW["tau_due"]] > 0
        mask = np.repeat(is_due[:, None], len(self._traits.taus), axis=1)
        mask[:, self._traits.default_row] = True
        return self._encode_state(job), self._encode_taus(job, raw), mask

    def _make_initial_job(self, num: int) -> Array:
        job = np.zeros((len(JOB_ROW), num))
        job[JOB_ROW["tau"]] = self._traits.tau
        job[JOB_ROW["loss"]] = self._traits.initial_loss
        return job

    def _encode_state(self, job: Array) -> npt.NDArray[np.float32]:
        """Compute JOB_FIELDS in their order, [N, fields]."""
        row = {name: job[index] for name, index in JOB_ROW.items()}
        loss = np.maximum(row["loss"], MIN_LOSS)
        loss_before = np.maximum(row["loss"] + row["loss_drop"], MIN_LOSS)
        fields = [
            np.log1p(row["num_rounds"]) / 2,
            np.log(row["tau"]) / 2,
            row["num_steps"] / row["tau"],
            np.log1p(row["since_s"] / self._deadline_s) / 2,
            np.log1p(row["last_round_s"] / self._deadline_s) / 2,
            np.log(loss / self._traits.initial_loss) / 2,
            4 * row["loss_drop"] / loss_before,
            row["drift"],
            np.minimum(row["outstanding_bytes"] / self._traits.up_bytes, 1.0),
            row["tau_due"],
        ]
        return np.clip(np.stack(fields, axis=1), -BOUND, BOUND).astype(np.float32)

    def _encode_taus(self, job: Array, raw: RawState) -> npt.NDArray[np.float32]:
        """Compute TAU_FIELDS, [N, taus, fields]."""
        num = raw.matrix.shape[1]
        num_taus = len(self._traits.taus)
        send_s = self._traits.up_bytes / np.maximum(raw.uplink_rate_bytes_per_s, 1.0)
        taus = np.empty((num, num_taus, len(TAU_FIELDS)))

        # The last index is the position in TAU_FIELDS.
        taus[:, :, 0] = self._distances
        taus[:, :, 1] = self._log_taus / 2
        taus[:, :, 2] = (self._log_taus - np.log(job[JOB_ROW["tau"]])[:, None]) / 2
        taus[:, :, 3] = np.log1p(self._compute_s / self._deadline_s) / 2
        taus[:, :, 4] = np.log1p(send_s / self._deadline_s)[:, None] / 2
        taus[:, :, 5] = send_s[:, None] / (send_s[:, None] + self._compute_s)
        taus[:, :, 6] = 1.0
        return np.clip(taus, -BOUND, BOUND).astype(np.float32)
