"""Create the profile of a training job from recorded live rounds."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import FitJob
from drlctl.runtime.training.profile.convergence import ConvergenceModel
from drlctl.runtime.training.profile.convergence_fit import fit, relative_errors
from drlctl.runtime.training.profile.job_profile import JobProfile, RunError, job_digest
from drlctl.runtime.training.profile.recording import Recording


def profile_job(
    job: FitJob, fitted: Sequence[Recording], held_out: Sequence[Recording], links_s: Callable[[float, float], float]
) -> JobProfile:
    """Cost and convergence model of a job. The runs `held_out` are used only to measure the model's error.

    Times and bytes are medians, per step and per client. `links_s(up_bytes, down_bytes)` is the mean transfer time of a round on the
    device's link. The rest of a round's time, apart from computing, counts as waiting for the server and other clients.
    Raises InvalidInput for no recorded rounds, rounds without bytes or seconds, or too few rounds to fit a model.
    """
    records = [record for recording in (*fitted, *held_out) for record in recording.rounds]
    if not records:
        raise InvalidInput("profiling a training job needs recorded rounds, got none")
    step_s = float(np.median([record.compute_s / record.tau for record in records]))
    up_bytes, down_bytes = (  # [0]: on the uplink
        float(np.median([getattr(record, name)[0] / len(record.clients) for record in records])) for name in ("up_bytes", "down_bytes")
    )
    if not (step_s > 0 and up_bytes > 0 and down_bytes > 0):
        raise InvalidInput(f"recorded rounds need times and bytes > 0, got {step_s} s per step, {up_bytes} bytes up and {down_bytes} down")
    beyond_s = float(np.mean([record.transfer_s + record.waiting_s for record in records])) - links_s(up_bytes, down_bytes)
    model = fit(fitted)
    return JobProfile(
        digest=job_digest(job),
        step_s=step_s,
        up_bytes=up_bytes,
        down_bytes=down_bytes,
        aggregation_s=max(0.0, beyond_s),
        convergence=model,
        errors=(*(_error(model, one, held_out=False) for one in fitted), *(_error(model, one, held_out=True) for one in held_out)),
    )


def _error(model: ConvergenceModel, recording: Recording, *, held_out: bool) -> RunError:
    errors = relative_errors(model, [recording])
    taus = {record.tau for record in recording.rounds}
    return RunError(
        tau=taus.pop() if len(taus) == 1 else None,
        held_out=held_out,
        num_rounds=len(errors),
        mean_relative=float(errors.mean()),
        worst_relative=float(errors.max()),
    )
