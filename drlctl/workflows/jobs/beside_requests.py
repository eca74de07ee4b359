"""Run the training job of `drlctl up` while its site serves requests.

The command calls `attend_job`.

If the job trains another model than the served one, only its last weights are kept. Otherwise each
better version is released:

    round ends --> weights of the server --> better, and no class harmed?
               --> build --> not worse on the stored examples? --> release --> run folder
"""

from __future__ import annotations

import contextlib
import shutil
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from drlctl.envs.live.training_job import LiveJob, make_live_job
from drlctl.envs.scenario import Scenario
from drlctl.envs.system import JobReport
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.operate.releasing import LOOK_S, find_rollout_end
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest, write_manifest
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import DrlctlError, InvalidRelease, PeerLost
from drlctl.runtime.messages import TauSpec
from drlctl.runtime.models.build import build_version, ensure_model
from drlctl.runtime.node.launch import RunningNodes
from drlctl.site.releases import Order, ReleaseFolder
from drlctl.workflows.jobs.site_job import SiteJob

MODEL_NAME = "model"
"""Name of the run's subfolder with the last version that was released."""
PAUSE_S = 5.0
"""Pause after each look at the weights, so that fast rounds do not keep a core busy building."""


@contextlib.contextmanager
def attend_job(
    scenario: Scenario, nodes: RunningNodes, tau: TauSpec | None, site: Path, root: Path
) -> Iterator[None]:
    """Run the scenario's job, if it has one, on the nodes of a site.

    A new run folder below `root` keeps its weights.

    `tau`: the rule for `LiveJob.begin`. Raises SystemFailure.
    """
    with contextlib.ExitStack() as stack:
        if (job := make_live_job(scenario, nodes)) is not None:
            note("the nodes load torch and the data of the job")
            stack.enter_context(job).begin(0, tau)
            stack.callback(lambda: note(describe_job(job.report)))
            run = create_run(root, scenario, seeds=[job.config.seed])
            stack.enter_context(
                VersionReleaser(job, site, run)
                if scenario.trains_its_model
                else _keep_last_weights(job, run)
            )
        yield


def describe_job(report: JobReport) -> str:
    """A line of text about the result of the training job."""
    if not report.num_rounds:
        return "training job beside the requests: no round was finished"
    return (
        f"training job beside the requests: {report.num_rounds} rounds of"
        f" {report.num_steps / report.num_rounds:.1f} local steps, test loss"
        f" {report.initial_loss:.3f} to {report.final_loss:.3f}"
    )


@contextlib.contextmanager
def _keep_last_weights(job: LiveJob, run: RunFolder) -> Iterator[None]:
    yield
    from drlctl.runtime.training.model import save_result  # imports torch

    try:
        save_result(job.config, *job.fetch_weights(), path=run.weights)
    except DrlctlError as exc:
        note(f"the job's weights are not kept: {exc}")
    else:
        note(f"weights: {run.weights}")


class VersionReleaser:
    """Releases each version of the job's model that is better than the served one.

    A thread does that while the `with` block runs.

    The run's folder has the weights and the model of the last release. A release has no canary,
    which would take longer than many rounds.
    """

    def __init__(self, job: LiveJob, site: Path, run: RunFolder) -> None:
        """Raises InvalidDataset and UnknownModel."""
        from drlctl.workflows.jobs.version_judge import VersionJudge  # imports torch

        self._job = job
        self._site = site
        self._run = run
        self._first = load_manifest(ensure_model(job.config.model))
        self._judge = VersionJudge(job.config)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._follow_job, name="versions", daemon=True)

    def __enter__(self) -> VersionReleaser:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stopping.set()
        self._thread.join()
        if self._run.weights.exists():
            note(f"weights: {self._run.weights}", f"model:   {self._run.path / MODEL_NAME}")
        else:
            note("no version was better than the first, so there are no weights to keep")

    def _follow_job(self) -> None:
        seen_rounds = 0
        while not self._stopping.wait(LOOK_S) and not self._job.failure:
            if (num_rounds := self._job.report.num_rounds) == seen_rounds:
                continue
            seen_rounds = num_rounds
            SiteJob(
                job=self._job.config,
                initial_loss=self._job.report.initial_loss,
                rounds=self._job.records,
            ).save(self._site)
            try:
                self._release_if_better(num_rounds)
            except (DrlctlError, OSError) as exc:
                note(f"the weights of round {num_rounds} are not released: {exc}")
            self._stopping.wait(PAUSE_S)

    def _release_if_better(self, num_rounds: int) -> None:
        from drlctl.releases.versions.verdict import check_trained  # imports scipy
        from drlctl.runtime.training.model import save_result  # imports torch

        config = self._job.config
        weights, frozen = self._job.fetch_weights()
        with tempfile.TemporaryDirectory(prefix=".version-", dir=self._run.path) as name:
            file = Path(name) / self._run.weights.name
            save_result(config, weights, frozen, file)
            comparison = self._judge.compare(file)
            if comparison.harms:
                raise InvalidRelease(f"this version {comparison.describe()}")
            if not comparison.is_better:
                return
            built = build_version(config.model, file, config.data.classes, cache=Path(name)).folder
            write_manifest(copy_reference_times(self._first, load_manifest(built)), built)
            check_trained(self._site, built)
            _, order = publish(self._site, [built], [], "direct", force=True)
            self._await(order)
            shutil.rmtree(self._run.path / MODEL_NAME, ignore_errors=True)
            built.rename(self._run.path / MODEL_NAME)
            file.replace(self._run.weights)
        self._judge.accept()
        note(f"release {order.number}, after round {num_rounds}, {comparison.describe()}")

    def _await(self, order: Order) -> None:
        """Wait until the release is in use.

        Raises InvalidRelease if it is withdrawn, and PeerLost if the system stops first.
        """
        releases = ReleaseFolder(self._site)
        while (end := find_rollout_end(order, releases.state(), is_patient=False)) is None:
            if self._stopping.wait(LOOK_S):
                raise PeerLost("the system is stopping")
        if end.result == "withdrawn":
            raise InvalidRelease(end.reason)


def copy_reference_times(first: Manifest, later: Manifest) -> Manifest:
    """A later version with the reference times of the first, if both have the same stages.

    Emulated tiers multiply these times. Measured again on a host that is busy with the nodes, they
    would slow those tiers down.
    """
    if later.exit_ends != first.exit_ends or not later.variants.keys() <= first.variants.keys():
        return later
    variants = {
        name: replace(
            info,
            stage_reference_s=first.variants[name].stage_reference_s,
            head_reference_s=first.variants[name].head_reference_s,
        )
        for name, info in later.variants.items()
    }
    return replace(later, variants=variants, images=first.images)
