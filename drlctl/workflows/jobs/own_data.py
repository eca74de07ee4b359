"""Run a training job on the running nodes of a site, where each client trains on its own data.

`run_on_machines` opens two sessions. The first enrols the clients: each loads its data, and the
replies tell at which edge it is. The second assigns the roles by these edges, and runs the
rounds. At the end, the first session stops the job on all nodes.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.console.output import note
from drlctl.runtime.console.report import Grid
from drlctl.runtime.errors import InvalidInput, PeerLost
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages import FitJob, FitReady, FitReport, RoundRecord
from drlctl.runtime.training.aggregation.update import cap_claimed_examples
from drlctl.runtime.training.federated.sampling import count_drawn
from drlctl.runtime.training.session import EnrolledClient, FitSession
from drlctl.workflows.jobs.fit_checks import resolve_job
from drlctl.workflows.jobs.machines import Machines, assign_site_roles, place_job
from drlctl.workflows.jobs.run_jobs import follow
from drlctl.workflows.jobs.site_job import SiteJob

OnClients = Callable[[Grid], None]
"""Called with the table of the clients, before the first round."""


def resolve_for_machines(job: FitJob, machines: Machines) -> tuple[FitJob, tuple[np.ndarray, ...]]:
    """Resolve a job for these machines.

    It gets a new name, because nodes keep the state of jobs by their names.
    """
    name = f"{job.model}-{secrets.token_hex(4)}"
    return resolve_job(replace(place_job(job, machines), name=name, folder=name))


def run_on_machines(
    job: FitJob,
    start: Sequence[np.ndarray],
    machines: Machines,
    result: Path | None,
    progress: Progress,
    *,
    on_clients: OnClients | None,
    on_round: Callable[[SiteJob], None],
) -> tuple[RoundRecord, ...]:
    """Run the job to its end, and return the records of all rounds.

    It begins at its start or its saved state, and writes the state dict to `result`.

    `on_round` gets the job with its rounds so far. It is not called if the job's server has lost
    the initial loss in a restart. The nodes are free for other jobs afterwards. They keep the job's
    state unless it is done.
    Raises InvalidInput if a node refuses the job, PeerLost if a server or too many clients are
    away, NotAllowed and RoundFailed.
    """

    def connect(edge_of: Mapping[str, str]) -> FitSession:
        return FitSession(
            job, assign_site_roles(job, machines, edge_of), start=start, keys=machines.keys
        )

    rounds: list[RoundRecord] = []

    def keep_round(
        clients: Sequence[EnrolledClient], record: RoundRecord, report: FitReport
    ) -> None:
        """Add a round to `rounds`, in the form that job_scenario.py needs to simulate this job."""
        # The simulator counts local steps. So epochs are converted to the steps of the largest
        # client.
        sizes = [one.ready.num_examples for one in clients if one.ready is not None]
        epoch_steps = max(1, *(size // job.local.batch_size for size in sizes))
        has_fixed_epochs = job.local.epochs and not job.has_flexible_epochs
        tau = job.local.epochs * epoch_steps if has_fixed_epochs else record.tau

        # Without the results on the clients' held-out data.
        rounds.append(replace(record, tau=tau, held_back={}, comparison=None))
        if report.initial_loss is not None:
            on_round(
                SiteJob(
                    job=job,
                    initial_loss=report.initial_loss,
                    rounds=tuple(rounds),
                    epoch_steps=epoch_steps,
                )
            )

    is_done = False
    with connect({}) as everybody:  # the edges of the clients are not yet known
        try:
            progress("clients check their data, and then load the network", 0.0)
            clients = everybody.enrol()
            if on_clients is not None:
                on_clients(tabulate_clients(job, clients))
            check_clients(job, clients)
            if on_clients is not None:
                note(*list_doubts(job, clients), explain_joining(job, machines))
            with connect({client.name: client.edge for client in clients}) as session:
                records = follow(session, progress, result, partial(keep_round, clients))
            is_done = True
        finally:
            everybody.stop(erase=is_done)
    return records


def tabulate_clients(job: FitJob, clients: Sequence[EnrolledClient]) -> Grid:
    """A table of each client's data and hardware, or of why it takes no part."""

    def format_row(client: EnrolledClient) -> tuple[str, ...]:
        if (ready := client.ready) is None:
            state = "refuses" if client.error else "absent, and may join later"
            return (client.name, "", "", "", "", state)

        classes = f"{_has_class(job, ready).sum()} of {len(job.data.classes)}"
        return (
            client.name,
            str(ready.num_examples),
            str(ready.num_held_back),
            classes,
            ready.hardware,
            "ready",
        )

    return Grid(
        header=("client", "to train on", "held out", "classes", "trains on", "state"),
        rows=tuple(map(format_row, clients)),
    )


def check_clients(job: FitJob, clients: Sequence[EnrolledClient]) -> None:
    """Raise InvalidInput with the reason of each client that refuses.

    Raises PeerLost if too few clients are there for a round.
    """
    names_by_reason: dict[str, list[str]] = {}
    for client in clients:
        if client.error:
            names_by_reason.setdefault(client.error, []).append(client.name)

    if names_by_reason:
        reasons = "\n".join(
            f"{', '.join(names)}: {reason}" for reason, names in names_by_reason.items()
        )
        raise InvalidInput(
            f"{reasons}\nFix that, or train without these clients: name the others with --client"
        )

    absent = [client.name for client in clients if client.ready is None]
    quorum = math.ceil(job.quorum_fraction * count_drawn(job.sample_fraction, len(clients)))
    if len(clients) - len(absent) < quorum:
        raise PeerLost(
            f"a round needs {quorum} of {len(clients)} clients, but {', '.join(absent)} did not"
            " respond; are they running?"
        )


def list_doubts(job: FitJob, clients: Sequence[EnrolledClient]) -> list[str]:
    """Warnings about data that the job accepts, but that its user may not expect."""
    ready = {client.name: client.ready for client in clients if client.ready is not None}
    is_held = np.any([_has_class(job, one) for one in ready.values()], axis=0)
    lacking = [name for name, held in zip(job.data.classes, is_held, strict=True) if not held]
    lines = [f"{name} leaves out {line}" for name, one in ready.items() for line in one.left_out]
    if lacking:
        lines.append(
            f"no client trains on {len(lacking)} of the {len(is_held)} classes, such as"
            f" {lacking[0]!r}, so the model learns not to predict them; --classes names the job's"
            " classes"
        )

    claims = {name: one.num_examples for name, one in ready.items()}
    lines += [
        (
            f"{name} counts in the average as if it had {count} examples, {job.max_claim} times the"
            " median of the others; if you trust the clients' numbers, give --set fit.max_claim=0"
        )
        for name, count in cap_claimed_examples(claims, job.max_claim).items()
        if count < claims[name]
    ]
    lines += [
        f"{name} has no held-out example, so its accuracy stays unknown"
        for name, one in ready.items()
        if not one.num_held_back
    ]
    return lines


def explain_joining(job: FitJob, machines: Machines) -> str:
    """A line that says which devices may join the job later."""
    if job.architecture == "hierarchical" and len(machines.edges) > 1:
        first = next(iter(machines.edges))
        return (
            f"each of these clients may come and go at its present edge, an absent one at {first};"
            " other devices need a new job"
        )
    return "these clients may come and go; other devices need a new job"


def _has_class(job: FitJob, ready: FitReady) -> np.ndarray:
    """For each class of the job, whether the client trains on it, bool [C]."""
    # `ready.classes` has one bit for each class.
    return np.unpackbits(
        np.frombuffer(ready.classes or b"\0", np.uint8), count=len(job.data.classes)
    ).astype(bool)
