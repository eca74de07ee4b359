"""`drlctl fit` as functions: start nodes, run training jobs on them, and keep the results."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from drlctl.console.output import note
from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.runs import JOBS_NAME, RunFolder, create_run, held, open_run
from drlctl.experiments.studies.fit.run import FitLedger, FitRun
from drlctl.experiments.studies.fit.summary import summarise_fit
from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.files import read_json, write_json
from drlctl.runtime.messages import FitJob
from drlctl.runtime.models.build import ensure_models
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.progress import Progress
from drlctl.runtime.training.access import access_for, allowed_names, check_networks
from drlctl.runtime.training.role_assignment import assign_roles
from drlctl.runtime.training.session import FitSession
from drlctl.system.state import find_running, read_state, state_path
from drlctl.workflows.jobs.fit_checks import check_jobs, check_names, check_stages
from drlctl.workflows.jobs.run_jobs import round_line, run_remaining, warm_up

NAME_CHARS = 100
"""Length to which a job's name is cut before the process id is appended, so that the result fits a message."""

OnUnfinished = Callable[[FitRun], None]
"""Called with the results so far of a run that is interrupted or fails, after its nodes have stopped."""


def fit(
    scenario: Scenario,
    jobs: Sequence[FitJob],
    *,
    root: Path,
    run_name: str | None,
    progress: Progress,
    on_unfinished: OnUnfinished = lambda _: None,
) -> FitRun:
    """Start nodes with the scenario's links and tiers and a device per client, and run jobs on them one after another.

    Raises InvalidConfig for jobs with different numbers of clients, what `check_jobs` raises, SystemFailure if a node does not start or
    ends early, RoundFailed if the only job fails.
    """
    if len({job.data.num_clients for job in jobs}) != 1:
        raise InvalidConfig("jobs on the same nodes need the same number of clients")
    check_jobs(jobs)
    folder = create_run(root, scenario, seeds=[jobs[0].seed], name=run_name)
    return _run_jobs(scenario, jobs, folder, progress, on_unfinished)


def resume(path: Path, progress: Progress, on_unfinished: OnUnfinished) -> FitRun:
    """Continue an interrupted run, from the last saved round of its current job.

    For a finished run it returns the results and starts no node.  Raises InvalidInput for a folder that is no run of `fit`.
    """
    folder = open_run(path)
    scenario = folder.load_scenario()
    jobs = _read_jobs(folder)
    ledger = FitLedger(folder, jobs, scenario.topology.emulation_notice())
    if not ledger.remaining:
        note(f"run {path} is finished")
        return ledger.run
    return _run_jobs(scenario, jobs, folder, progress, on_unfinished)


def how_to_go_on(run: FitRun) -> str:
    """A line of text about what an interrupted run has kept, and the command that continues it."""
    if not run.unplayed:
        return f"every job is finished: `drlctl fit --resume {run.folder}` prints the table again"
    count = len(run.jobs) + len(run.left_out) + len(run.unplayed)
    interrupted = run.unplayed[0]
    ended = f"{len(run.jobs)} of {count} jobs are finished and kept; " if count > 1 else ""
    if any((RunFolder(Path(run.folder)).nodes / interrupted).glob("*/*")):
        return f"{ended}the saved state of {interrupted} is kept: `drlctl fit --resume {run.folder}` continues from there"
    return f"{ended}{interrupted} has no saved state yet: `drlctl fit --resume {run.folder}` starts it again"


def fit_on_running(job: FitJob, state: Path | None, progress: Progress) -> FitRun:
    """Run a job on the system that `drlctl up` has started, with its device as the only client.

    Raises InvalidConfig for a job that needs more clients, PeerLost if no system runs or it stops, RoundFailed if the job fails.
    """
    check_names(job)
    path = state_path(state)
    known = find_running(path)
    above = {"device": "edge", "edge": "cloud", "cloud": ""}
    one = _with_one_client(job)
    check_stages(one)
    with FitSession(one, assign_roles(one, above, known.addresses), lambda _: read_state(path) != known) as session:
        progress(f"{job.name}: nodes load torch and data", 0.0)
        try:
            session.start()
            report = session.run(lambda record, _: progress(round_line(job, record), record.round / job.rounds))
        finally:
            session.stop()  # frees the nodes for other jobs
    return FitRun(folder="", emulated=(), jobs=(summarise_fit(one, report.records, job.name),))


def _with_one_client(job: FitJob) -> FitJob:
    """The job with one client, under a name with this process's id: nodes distinguish jobs by their names."""
    data = msgspec.structs.replace(job.data, num_clients=1)
    try:
        return msgspec.structs.replace(job, data=data, name=f"{job.name[:NAME_CHARS]}-{os.getpid()}")
    except ValueError as exc:
        raise InvalidConfig(f"the running system has one device, which is the only client: {exc}") from exc


def _read_jobs(folder: RunFolder) -> tuple[FitJob, ...]:
    """Raises NotAllowed for a network of somebody else, because run folders can be copied."""
    jobs = read_json(folder.path / JOBS_NAME, tuple[FitJob, ...], "the jobs of a run of `drlctl fit`")
    check_networks(jobs, allowed_names(), str(folder.path))
    return jobs


def _kept_in(folder: RunFolder, job: FitJob) -> FitJob:
    """The job with its state in the run's folder.  Raises InvalidConfig for a job with another folder."""
    if job.folder and (folder.nodes / job.folder).resolve() != (folder.nodes / job.name).resolve():
        raise InvalidConfig(f"job {job.name!r} keeps its state in {folder.nodes / job.name}: remove its `folder`, which is {job.folder!r}")
    return msgspec.structs.replace(job, folder=job.name)


def _run_jobs(scenario: Scenario, jobs: Sequence[FitJob], folder: RunFolder, progress: Progress, on_unfinished: OnUnfinished) -> FitRun:
    kept = [_kept_in(folder, job) for job in jobs]
    access = access_for(kept, folder.nodes.resolve())
    num_devices = jobs[0].data.num_clients
    with held(folder):
        write_json(folder.path / JOBS_NAME, kept)
        ledger = FitLedger(folder, kept, scenario.topology.emulation_notice())
        try:
            progress("starting nodes", 0.0)
            model_dirs = ensure_models(scenario.models)
            with launch_nodes(scenario.topology, *model_dirs, num_devices=num_devices, preload=False, training=access) as nodes:
                if len(jobs) > 1:
                    warm_up(nodes, num_devices, progress)
                run_remaining(nodes, ledger, progress)
        except (InvalidInput, InvalidConfig):
            raise  # --resume would be refused too
        except BaseException:
            on_unfinished(ledger.run)
            raise
    return ledger.run
