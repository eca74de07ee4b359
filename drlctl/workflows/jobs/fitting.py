"""`drlctl fit` as functions: run training jobs, and keep their results in a run folder.

fit               starts nodes on this host, which divide one data set, and runs one job or several
                  on them
fit_on_machines   runs one job on the running nodes of a site, where each device has its own data
resume            continues an interrupted run of either kind
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.envs.migrations import drop_retired_keys
from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.runs import JOBS_NAME, RunFolder, create_run, lock_run, open_run
from drlctl.experiments.studies.fit.run import FitLedger, FitRun
from drlctl.runtime.config.parsing import decode_config
from drlctl.runtime.console.output import ProgressLine, note
from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.host.advice import quote
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages import FitJob
from drlctl.runtime.models.build import ensure_models
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.storage.files import read_json, write_json
from drlctl.runtime.training.access import make_access
from drlctl.workflows.jobs.fit_checks import check_data, resolve_job
from drlctl.workflows.jobs.machines import MACHINES_NAME, Machines
from drlctl.workflows.jobs.own_data import OnClients, resolve_for_machines, run_on_machines
from drlctl.workflows.jobs.run_jobs import run_remaining, warm_up
from drlctl.workflows.jobs.site_job import NOBODY_DECIDES

OnUnfinished = Callable[[FitRun], None]
"""Called with the results so far of an interrupted or failed run, once its nodes have stopped."""


def fit(
    scenario: Scenario,
    jobs: Sequence[FitJob],
    *,
    root: Path,
    run_name: str | None,
    progress: Progress,
    on_unfinished: OnUnfinished = lambda _: None,
    strategies: tuple[str, ...] = (),
) -> FitRun:
    """Start nodes on this host, and run jobs on them one after another.

    The nodes have the scenario's links and tiers, and a device for each client.

    `strategies`: the custom ones that the user has named. A scenario or a run's folder cannot allow
    code.
    Raises InvalidConfig for jobs with different data, what `resolve_job` raises, SystemFailure if a
    node does not start or ends early, RoundFailed if the only job fails.
    """
    if len({job.data for job in jobs}) != 1:
        raise InvalidConfig("jobs on the same nodes need the same data and clients")
    if any(job.data.is_own for job in jobs):
        raise InvalidConfig(
            "nodes on this host have no data of their own: train on a site, or give another"
            " data.partition"
        )
    if any(job.tau.rule == "decided" for job in jobs):
        raise InvalidConfig(NOBODY_DECIDES)

    first, _ = resolve_job(jobs[0])
    check_data(first)
    jobs = [first, *jobs[1:]]
    folder = create_run(root, scenario, seeds=[jobs[0].seed], name=run_name)
    return _run_jobs(
        scenario,
        jobs,
        folder,
        progress=progress,
        on_unfinished=on_unfinished,
        strategies=strategies,
    )


def fit_on_machines(
    scenario: Scenario,
    machines: Machines,
    *,
    root: Path,
    run_name: str | None,
    progress: Progress,
    on_clients: OnClients,
    on_unfinished: OnUnfinished,
) -> FitRun:
    """Run the scenario's job on the own data of running nodes.

    Raises like `place_job`, `resolve_job` and `run_on_machines`.
    """
    job, start = resolve_for_machines(scenario.fit, machines)
    folder = create_run(root, scenario, seeds=[job.seed], name=run_name)
    write_json(folder.path / MACHINES_NAME, machines)
    write_json(folder.path / JOBS_NAME, [job])
    return _run_on_machines(
        job, start, folder, progress=progress, on_clients=on_clients, on_unfinished=on_unfinished
    )


def resume(
    path: Path,
    progress: Progress,
    on_unfinished: OnUnfinished,
    on_clients: OnClients = lambda _: None,
    strategies: tuple[str, ...] = (),
) -> FitRun:
    """Continue an interrupted run, from the last saved round of its current job.

    For a finished run it returns the results and starts no node. Raises InvalidInput for a folder
    that is no run of `fit`.
    """
    folder = open_run(path)
    scenario = folder.load_scenario()
    jobs = read_jobs(folder)
    ledger = FitLedger(folder, jobs, scenario.topology.describe_emulation())
    if not ledger.remaining:
        note(f"run {path} is finished")
        return ledger.run

    first, start = _resolve_again(jobs[0])
    if first.data.is_own:
        return _run_on_machines(
            first,
            start,
            folder,
            progress=progress,
            on_clients=on_clients,
            on_unfinished=on_unfinished,
        )

    check_data(first)
    return _run_jobs(
        scenario,
        [_recover_layout(job, first, folder) for job in jobs],
        folder,
        progress=progress,
        on_unfinished=on_unfinished,
        strategies=strategies,
    )


def explain_resuming(run: FitRun) -> str:
    """A line of text about what an interrupted run has kept, and the command that continues it."""
    resume = f"`drlctl fit --resume {quote(run.folder)}`"
    if not run.unplayed:
        return f"every job is finished: {resume} prints the table again"
    if (Path(run.folder) / MACHINES_NAME).exists():
        return f"{resume} continues from the last round that the server has saved"

    count = len(run.jobs) + len(run.left_out) + len(run.unplayed)
    interrupted = run.unplayed[0]
    ended = f"{len(run.jobs)} of {count} jobs are finished and kept; " if count > 1 else ""
    if _has_state(RunFolder(Path(run.folder)), interrupted):
        return f"{ended}the saved state of {interrupted} is kept: {resume} continues from there"

    return f"{ended}{interrupted} has no saved state yet: {resume} starts it again"


def read_jobs(folder: RunFolder) -> list[FitJob]:
    """The jobs of a run, of which the first and those that have begun are resolved.

    Raises InvalidInput and InvalidConfig.
    """
    path = folder.path / JOBS_NAME
    return [
        decode_config(drop_retired_keys(job), FitJob, str(path))
        for job in read_json(path, list[dict[str, Any]], "the jobs of a run of `drlctl fit`")
    ]


def _has_state(folder: RunFolder, job: str) -> bool:
    return any((folder.nodes / job).glob("*/*"))


def _recover_layout(job: FitJob, first: FitJob, folder: RunFolder) -> FitJob:
    """The job, with facts from which `resolve_job` keeps the layout of its checkpoint.

    Version 0.4.0 stored only the facts of a run's first job, and laid out all jobs by one rule.
    """
    if job.facts is not None or not _has_state(folder, job.name):
        return job
    return replace(job, facts=replace(first.model_facts, num_frozen=0))


def _resolve_again(job: FitJob) -> tuple[FitJob, tuple[np.ndarray, ...]]:
    """A run's job, with the initial weights of its model.

    Raises InvalidInput if this host's model of that name has changed since the run began.
    """
    # On this host, `run_job` resolves the job once more, and prints its lines then.
    again, start = resolve_job(job, note if job.data.is_own else lambda _: None)
    # Nodes compare the probe, with a tolerance.
    facts = replace(again.model_facts, probe=job.model_facts.probe)
    # Version 0.4.0 did not look at these outputs. They do not affect a checkpoint's layout.
    stored = replace(job.model_facts, training_outputs=facts.training_outputs)
    if msgspec.json.encode([again.network, facts]) != msgspec.json.encode([job.network, stored]):
        raise InvalidInput(
            f"the model {job.model_name!r} has changed since this run began; start a new run"
        )
    return replace(job, facts=stored), start


def _run_on_machines(
    job: FitJob,
    start: Sequence[np.ndarray],
    folder: RunFolder,
    *,
    progress: Progress,
    on_clients: OnClients,
    on_unfinished: OnUnfinished,
) -> FitRun:
    machines = read_json(
        folder.path / MACHINES_NAME, Machines, "the nodes of a run of `drlctl fit`"
    )
    with lock_run(folder):
        ledger = FitLedger(folder, [job], ())
        with _tell_if_unfinished(ledger, on_unfinished):
            records = run_on_machines(
                job,
                start,
                machines,
                folder.weights,
                progress,
                on_clients=on_clients,
                on_round=lambda so_far: so_far.save(machines.site),
            )
            ledger.add(job, records)
    return ledger.run


@contextmanager
def _tell_if_unfinished(ledger: FitLedger, on_unfinished: OnUnfinished) -> Iterator[None]:
    try:
        yield
    except InvalidInput, InvalidConfig:
        raise  # --resume would be refused too
    except BaseException:
        on_unfinished(ledger.run)
        raise


def _assign_folder(folder: RunFolder, job: FitJob) -> FitJob:
    """The job with its state in the run's folder.

    Raises InvalidConfig for a job with another folder.
    """
    if job.folder and (folder.nodes / job.folder).resolve() != (folder.nodes / job.name).resolve():
        raise InvalidConfig(
            f"job {job.name!r} keeps its state in {folder.nodes / job.name}: remove its `folder`,"
            f" which is {job.folder!r}"
        )
    return replace(job, folder=job.name)


def _run_jobs(
    scenario: Scenario,
    jobs: Sequence[FitJob],
    folder: RunFolder,
    *,
    progress: Progress,
    on_unfinished: OnUnfinished,
    strategies: tuple[str, ...],
) -> FitRun:
    kept = [_assign_folder(folder, job) for job in jobs]
    # The others have its data, and its model or one of the zoo.
    access = make_access(kept[:1], folder.nodes.resolve())
    access = replace(access, strategies=strategies)
    num_devices = jobs[0].data.num_clients

    def store(resolved: FitJob) -> None:
        """Keep the layout of the job's checkpoints with them."""
        kept[:] = [resolved if job.name == resolved.name else job for job in kept]
        write_json(folder.path / JOBS_NAME, kept)

    with lock_run(folder):
        write_json(folder.path / JOBS_NAME, kept)
        ledger = FitLedger(folder, tuple(kept), scenario.topology.describe_emulation())
        with _tell_if_unfinished(ledger, on_unfinished):
            with ProgressLine() as building:
                model_dirs = ensure_models(scenario.models, building)
            progress("starting nodes", 0.0)
            with launch_nodes(
                scenario.topology,
                *model_dirs,
                num_devices=num_devices,
                preload=False,
                training=access,
            ) as nodes:
                if len(jobs) > 1:
                    warm_up(nodes, num_devices, progress)
                result = folder.weights if len(jobs) == 1 else None
                run_remaining(nodes, ledger, progress, result, store)
    return ledger.run
