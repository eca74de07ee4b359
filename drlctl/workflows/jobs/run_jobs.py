"""Run training jobs on running nodes: one job, or the remaining jobs of a run."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from drlctl.experiments.studies.fit.run import FitLedger
from drlctl.experiments.studies.fit.summary import explain_left_out
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import (
    DrlctlError,
    InvalidConfig,
    InvalidInput,
    InvalidModel,
    PeerLost,
    RoundFailed,
    SystemFailure,
)
from drlctl.runtime.host.progress import Progress, divide_progress, scale_progress
from drlctl.runtime.messages import DataSpec, FitJob, FitReport, RoundRecord, TauSpec
from drlctl.runtime.node.launch import RunningNodes
from drlctl.runtime.training.role_assignment import assign_roles
from drlctl.runtime.training.session import FitSession
from drlctl.workflows.jobs.fit_checks import resolve_job

OnResolved = Callable[[FitJob], None]
"""Called with a job as its nodes get it, before they do."""


def warm_up(nodes: RunningNodes, num_clients: int, progress: Progress) -> None:
    """Let all nodes train for one step, so that a comparison's first job does not load torch.

    Raises as `run_job`.
    """
    data = DataSpec(num_clients=num_clients, partition="iid")
    job = FitJob(
        name="warm-up",
        architecture="hierarchical",
        data=data,
        rounds=1,
        edge_rounds=1,
        tau=TauSpec(tau=1),
    )
    run_job(nodes, job, scale_progress(progress, 0.0, 0.0))


def run_remaining(
    nodes: RunningNodes,
    ledger: FitLedger,
    progress: Progress,
    result: Path | None = None,
    on_resolved: OnResolved = lambda _: None,
) -> None:
    """Run the remaining jobs of a run.

    If there are several, a job that is refused or fails is reported and left out.

    `result`: the file for the trained state dict, if the run has only one job.
    Raises what `run_job` raises; refusals and RoundFailed only if no job succeeds.
    """
    for job, part in divide_progress(progress, ledger.remaining):
        try:
            records = run_job(nodes, job, part, result, on_resolved)
        except (InvalidConfig, InvalidInput, InvalidModel, RoundFailed) as exc:
            if not ledger.run.jobs and len(ledger.remaining) == 1:
                raise
            note(f"{job.name} is left out: {exc}")
            ledger.leave_out(job, str(exc))
        else:
            ledger.add(job, records)


def run_job(
    nodes: RunningNodes,
    job: FitJob,
    progress: Progress,
    result: Path | None = None,
    on_resolved: OnResolved = lambda _: None,
) -> tuple[RoundRecord, ...]:
    """Run one job to its end, and return the records of all rounds.

    It begins at its start, or at its saved state.

    `result`: the file for the state dict of the trained network.
    Raises like `resolve_job`, InvalidInput if a node refuses it, RoundFailed, PeerLost, and
    SystemFailure if a node has ended.
    """
    job, start = resolve_job(job)
    on_resolved(job)
    with FitSession(
        job, assign_roles(job, nodes.upstreams, nodes.addresses), nodes.has_ended, start=start
    ) as session:
        progress(f"{job.name}: nodes load torch and data", 0.0)
        try:
            records = follow(session, progress, result)
        except (PeerLost, RoundFailed) as exc:
            raise_if_node_ended(nodes, exc)
            session.stop()
            raise
        except InvalidInput:
            session.stop()  # frees the other nodes for the next job
            raise
        session.stop()
    return records


def follow(
    session: FitSession,
    progress: Progress,
    result: Path | None = None,
    on_round: Callable[[RoundRecord, FitReport], None] = lambda *_: None,
) -> tuple[RoundRecord, ...]:
    """Start a session's job, and return the records of all rounds once it is done.

    Raises like `FitSession.start` and `run`.

    `result`: the file for the state dict of the trained network. A `local` job has none, because
    each client has its own.
    """
    job = session.job
    ready = session.start()
    if before := max(one.resumed_round for one in ready.values()):
        note(f"job {job.name!r} continues after round {before}")
    away = set[str]()
    used_rounds: list[float] = []

    def on_record(record: RoundRecord, report: FitReport) -> None:
        on_round(record, report)
        used_rounds.append(record.used_rounds)
        if record.round <= before:
            return
        if job.data.is_own:
            reasons = explain_left_out(record)
            gone = [f"{name}: {reason}" for name, reason in reasons.items() if name not in away]
            note(*(f"round {record.round} goes without {text}" for text in gone))
            returned = [name for name in record.clients if name in away]
            note(*(f"{name} takes part from round {record.round} on" for name in returned))
            away.update(reasons)
            away.difference_update(record.clients)
        progress(describe_round(job, record), min(1.0, sum(used_rounds) / job.rounds))

    report = session.run(on_record, on_trouble=note)
    if result is not None and job.architecture != "local":
        from drlctl.runtime.training.model import save_result  # imports torch

        weights, frozen = session.download_weights()
        save_result(job, weights, frozen, result)
    return report.records


def raise_if_node_ended(nodes: RunningNodes, failure: DrlctlError) -> None:
    """If a node has ended, raise SystemFailure with its last output, as the cause of `failure`."""
    try:
        nodes.check()
    except SystemFailure as ended:
        raise SystemFailure(f"{ended}; so {failure}") from failure


def describe_round(job: FitJob, record: RoundRecord) -> str:
    """A line of text about a round."""
    accuracy = f", accuracy {record.accuracy:.1%}" if record.accuracy is not None else ""
    missing = f", {len(record.missing)} missing" if record.missing else ""
    air = ", modelled air" if record.air is not None else ""
    is_decided = record.tau_by == "policy"
    tau = f", tau {record.tau}" if is_decided or not job.local.epochs else ""
    total = "" if is_decided and job.local.epochs else f" of {job.rounds}"
    name = job.model if job.data.is_own else job.name
    return (
        f"{name}: round {record.round}{total}{tau}, loss {record.loss:.3f}{accuracy}{missing}{air}"
    )
