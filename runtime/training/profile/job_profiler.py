"""Create the profile of a training job from recorded live rounds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise

import numpy as np

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import FitJob, RoundRecord
from drlctl.runtime.training.profile.convergence import ConvergenceModel
from drlctl.runtime.training.profile.convergence_fit import compute_relative_errors, fit
from drlctl.runtime.training.profile.job_profile import JobProfile, RunError, hash_job
from drlctl.runtime.training.profile.recording import Recording


def profile_job(
    job: FitJob,
    fitted: Sequence[Recording],
    held_out: Sequence[Recording],
    wan_s: Callable[[float, float], float],
) -> JobProfile:
    """Build the profile of a job.

    The convergence model is fitted to `fitted`. The cost and the model's error are measured on
    `held_out`.

    Times and bytes are medians, per step and per client. `wan_s(up_bytes, down_bytes)` is the time
    that a round spends between the edge and the server. The server's own time is what remains of a
    round without the slowest client's computing and transfers.
    Raises InvalidInput for no recorded rounds, rounds without bytes or seconds, or too few rounds
    to fit a model.
    """
    records = [record for recording in held_out for record in recording.rounds]
    if not records:
        raise InvalidInput("profiling a training job needs recorded rounds, got none")

    step_s = measure_step_s(records)
    up_bytes, down_bytes = (  # [0]: on the uplink
        float(np.median([getattr(record, name)[0] / len(record.clients) for record in records]))
        for name in ("up_bytes", "down_bytes")
    )
    if not (step_s > 0 and up_bytes > 0 and down_bytes > 0):
        raise InvalidInput(
            f"recorded rounds need times and bytes > 0, got {step_s} s per step, {up_bytes} bytes"
            f" up and {down_bytes} down"
        )

    server_s = [
        record.at_s - before.at_s - record.compute_s - record.transfer_s
        for recording in held_out
        for before, record in pairwise(recording.rounds)
    ]
    model = fit(fitted)
    return JobProfile(
        digest=hash_job(job),
        step_s=step_s,
        up_bytes=up_bytes,
        down_bytes=down_bytes,
        aggregation_s=max(0.0, float(np.median(server_s or [0.0]))) + wan_s(up_bytes, down_bytes),
        loss_model=model,
        errors=(
            *(_measure_error(model, one, held_out=False) for one in fitted),
            *(_measure_error(model, one, held_out=True) for one in held_out),
        ),
    )


def measure_step_s(records: Sequence[RoundRecord]) -> float:
    """Median duration of a local step."""
    return float(np.median([record.compute_s / record.tau for record in records]))


def _measure_error(model: ConvergenceModel, recording: Recording, *, held_out: bool) -> RunError:
    errors = compute_relative_errors(model, [recording])
    taus = {record.tau for record in recording.rounds}
    return RunError(
        tau=taus.pop() if len(taus) == 1 else None,
        held_out=held_out,
        num_rounds=len(errors),
        mean_relative=float(errors.mean()),
        worst_relative=float(errors.max()),
    )
