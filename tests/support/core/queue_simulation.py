"""A simulation of one worker and its queue in virtual time."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.core.events import Run
from drlctl.runtime.core.queue.capacity import Capacity
from drlctl.runtime.core.queue.fair_queue import Waiting
from drlctl.runtime.core.queue.tenant_queue import TenantQueue
from drlctl.runtime.inference.batching import DEFAULT_BATCHING, BatchingConfig
from drlctl.runtime.inference.tenancy import (
    DEFAULT_TENANT,
    ONE_TENANT,
    Refusal,
    RefusalReason,
    TenancyConfig,
)
from drlctl.runtime.transport.codecs.payload import Payload

KEY = Segment(model="m", variant="fp32", start=0, stop=1, exit=None)


def job_with_id(request_id: int) -> Run:
    """A job with only an id."""
    return Run(
        request_id=request_id,
        model="tiny",
        variant="fp32",
        start=0,
        stop=1,
        exit=None,
        payload=Payload(),
        codec="identity",
        slowdown=1.0,
    )


class OneModelQueue(TenantQueue):
    """The queue for one model at slowdown 1. A batch pays 40 % of a job's time only once."""

    def __init__(
        self,
        max_waiting: int,
        tenancy: TenancyConfig = ONE_TENANT,
        batching: BatchingConfig = DEFAULT_BATCHING,
        num_workers: int = 1,
    ) -> None:
        super().__init__(max_waiting, tenancy, batching, num_workers)
        self.capacity = Capacity(num_workers)
        self.capacity.max_batch = batching.max_batch or 1
        self._first_tenant = tenancy.tenants[0].name

    def offer_job(
        self,
        job: Run,
        work_s: float,
        expires_at_s: float,
        *,
        at_s: float,
        tenant: str = "",
        remainder_s: float = 0.0,
        is_late: bool = False,
        **fields: Any,
    ) -> Refusal | None:
        item = Waiting(
            job=job,
            capacity=self.capacity,
            work_s=work_s,
            fixed_s=0.4 * work_s if fields.get("key") else 0.0,
            tenant=tenant or self._first_tenant,
            offered_at_s=at_s,
            expires_at_s=expires_at_s,
            due_at_s=expires_at_s - remainder_s,
            **fields,
        )
        return self.offer(item, is_late=is_late)

    def start(self, at_s: float) -> tuple[list[Run], list[Run]]:
        """The jobs that start, and those that were dropped since the last call."""
        started = self.start_next(at_s)
        dropped = self.dropped.copy()
        self.dropped.clear()
        return started, dropped

    def finished(self) -> None:
        self.pool.finish(0, 0.0)


@dataclass(frozen=True, kw_only=True)
class Arrival:
    """A job and its arrival time."""

    at_s: float
    seconds: float
    tenant: str = DEFAULT_TENANT
    member: str = ""
    left_s: float = math.inf
    """Time from arrival to expiry."""
    remainder_s: float = 0.0
    key: Segment | None = None


@dataclass(kw_only=True)
class Fate:
    """The result of a job. Times are NaN if it did not get so far."""

    arrival: Arrival
    started_at_s: float = math.nan
    ended_at_s: float = math.nan
    expired_at_s: float = math.nan
    refused: RefusalReason | None = None
    num_together: int = 0
    """Size of its batch."""

    @property
    def wait_s(self) -> float:
        """Time from arrival to start."""
        return self.started_at_s - self.arrival.at_s

    @property
    def latency_s(self) -> float:
        """Time from arrival to end."""
        return self.ended_at_s - self.arrival.at_s


def simulate(
    queue: OneModelQueue,
    arrivals: Iterable[Arrival],
    batch_s: Callable[[Sequence[Arrival]], float] = lambda rows: sum(row.seconds for row in rows),
) -> list[Fate]:
    """Offer all jobs and run until the queue is empty.

    Returns a result for each, in order of arrival.
    """
    fates = [
        Fate(arrival=arrival) for arrival in sorted(arrivals, key=lambda arrival: arrival.at_s)
    ]
    coming = 0
    ends_at_s = math.inf
    while coming < len(fates) or ends_at_s < math.inf or queue.num_waiting:
        arrives_at_s = fates[coming].arrival.at_s if coming < len(fates) else math.inf
        at_s = min(arrives_at_s, ends_at_s, queue.next_start_at_s)
        if at_s == ends_at_s:
            queue.finished()
            ends_at_s = math.inf
        elif at_s == arrives_at_s:
            _offer(queue, coming, fates[coming])
            coming += 1

        jobs, expired = queue.start(at_s)
        for job in expired:
            fates[job.request_id].expired_at_s = at_s

        if jobs:
            rows = [fates[job.request_id] for job in jobs]
            ends_at_s = at_s + batch_s([row.arrival for row in rows])
            for row in rows:
                row.started_at_s, row.ended_at_s, row.num_together = at_s, ends_at_s, len(rows)
    return fates


def _offer(queue: OneModelQueue, request_id: int, fate: Fate) -> None:
    arrival = fate.arrival
    refusal = queue.offer_job(
        job_with_id(request_id),
        arrival.seconds,
        arrival.at_s + arrival.left_s,
        at_s=arrival.at_s,
        tenant=arrival.tenant,
        remainder_s=arrival.remainder_s,
        key=arrival.key,
        member=arrival.member,
    )
    fate.refused = refusal.reason if refusal is not None else None


def poisson(
    tenant: str,
    load: float,
    seconds: float,
    until_s: float,
    rng: np.random.Generator,
    **rest: object,
) -> list[Arrival]:
    """Poisson arrivals of equal jobs with this load."""
    number = rng.poisson(load / seconds * until_s)
    return [
        Arrival(at_s=float(at_s), seconds=seconds, tenant=tenant, **rest)
        for at_s in np.sort(rng.uniform(0, until_s, number))
    ]  # type: ignore[arg-type]


def percentile_s(fates: Iterable[Fate], tenant: str, share: float) -> float:
    """A percentile of the latencies of a tenant's completed jobs."""
    return float(
        np.nanpercentile([fate.latency_s for fate in fates if fate.arrival.tenant == tenant], share)
    )


def busy_fraction(fates: Sequence[Fate], until_s: float) -> float:
    """Share of the time until `until_s` in which the worker is busy."""
    spans = {
        (fate.started_at_s, min(fate.ended_at_s, until_s))
        for fate in fates
        if fate.started_at_s < until_s
    }
    return sum(end_s - start_s for start_s, end_s in spans) / until_s
