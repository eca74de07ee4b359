"""The end of a job that has trained a model.

Its new version is built, and compared with the old one on held-out data.
"""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.fit.run import FitRun
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.config.factories import import_from_here
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages import FitJob
from drlctl.runtime.models.build import build_version, ensure_model
from drlctl.runtime.models.registry import keep_trained_version
from drlctl.runtime.storage.files import write_json
from drlctl.runtime.training.federated.versions import TrainedVersion, VersionComparison
from drlctl.workflows.jobs.fitting import read_jobs


def make_version(run: FitRun, progress: Progress) -> TrainedVersion | None:
    """Build a finished run's model version if needed, and add it to the summary.

    None unless the run trained one network of a named model.

    Raises InvalidInput if the model has been replaced since the run began, and like
    `build_version`.
    """
    if len(run.jobs) != 1 or not run.jobs[0].model or run.jobs[0].architecture == "local":
        return None
    folder = RunFolder(Path(run.folder))
    (job,) = read_jobs(folder)
    present = load_manifest(ensure_model(job.model)).version
    if present != job.model_facts.version:
        raise InvalidInput(
            f"this run has trained version {job.model_facts.version} of {job.model!r}, but this"
            f" host has {present} now; --no-build shows the run"
        )

    import_from_here()
    built = build_version(job.model, folder.weights, job.data.classes, progress)
    keep_trained_version(built.spec, built.folder)
    manifest = load_manifest(built.folder)
    comparison = run.jobs[0].comparison if job.data.is_own else _compare_here(job, folder.weights)
    version = TrainedVersion(
        model=job.model,
        version=manifest.version,
        old_version=job.model_facts.version,
        folder=str(built.folder),
        comparison=comparison,
        notes=(*manifest.notes, *manifest.warnings),
    )
    write_json(folder.summary, replace(run, version=version))
    return version


def _compare_here(job: FitJob, weights: Path) -> VersionComparison:
    from drlctl.workflows.jobs.version_judge import VersionJudge  # imports torch

    return VersionJudge(job).compare(weights)
