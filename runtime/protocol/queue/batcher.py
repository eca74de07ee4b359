"""Formation of batches from the waiting jobs of a FairQueue, and how long to wait for more.

Each tenant's jobs wait in its own lane. The lane's tag is a virtual time that grows with the service that the tenant gets, and the lowest
tag is served first. That tenant is the lead of the batch. A job's key is the segment that it computes; None means that it runs alone.

A job joins the batch of the lead's first job if it has the same key, if all jobs before it in its own lane have joined (so that
each tenant's jobs start in the order of their deadlines), if no job in the batch misses its deadline because of it, and if the batch delays
no other tenant's job by more than `max_stretch_s`. Tenants join in the order of their tags.

Sources: Crankshaw et al., Clipper, NSDI 2017, section 4.3 (batches as large as the latency bound allows; delayed batching under
moderate load). Shen et al., Nexus, SOSP 2019 (deadlines of the jobs in a batch: early drop, batch-aware dispatch).
"""

from __future__ import annotations

import math

import msgspec

from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.inference.batching import BatchingConfig, BatchSeconds
from drlctl.runtime.protocol.queue.fair_queue import FairQueue


class Batch(msgspec.Struct, frozen=True, kw_only=True):
    """Jobs that run together: the first `tenants.count(t)` jobs in each tenant t's lane."""

    tenants: tuple[str, ...]
    """Tenant of each row, in order."""
    key: Segment | None
    expected_s: float


def gather(fair: FairQueue, lead: str, config: BatchingConfig, batch_s: BatchSeconds | None, at_s: float) -> Batch:
    """The batch with the lead tenant's first job that the worker could start now; only that job if max_batch is 1.

    `batch_s`: (key, number of rows) -> expected seconds of a batch. With None, every job runs alone.
    """
    first = fair.lanes[lead].jobs[0]
    batch = Batch(tenants=(lead,), key=first.key, expected_s=first.expected_s)
    if first.key is None or batch_s is None:
        return batch
    due_at_s = first.due_at_s
    joined = batch.tenants
    while len(joined) < config.max_batch:
        tenant = _choose_next(fair, first.key, joined)
        if tenant is None:
            break
        joined = (*joined, tenant)
        expected_s = batch_s(first.key, len(joined))
        due_at_s = min(due_at_s, fair.lanes[tenant].jobs[joined.count(tenant) - 1].due_at_s)
        if at_s + expected_s > due_at_s:
            break
        # If the batch delays other tenants too much, the loop goes on: with more jobs, it may leave none of them waiting.
        if expected_s - first.expected_s <= config.max_stretch_s or not _leaves_others(fair, lead, joined):
            batch = Batch(tenants=joined, key=first.key, expected_s=expected_s)
    return batch


def compute_hold_until_s(fair: FairQueue, batch: Batch, config: BatchingConfig, batch_s: BatchSeconds | None) -> float:
    """Until when to delay a batch so that more jobs can join; -inf to start it now.

    Only a batch that could grow is delayed, and only while no other job waits: until `max_hold_s` after its oldest job's arrival, and
    not so long that a batch with one more row would miss a deadline.
    """
    full = len(batch.tenants) >= config.max_batch
    if batch.key is None or batch_s is None or full or not config.max_hold_s or fair.num_waiting > len(batch.tenants):
        return -math.inf
    items = [item for lane in fair.lanes.values() for item in lane.jobs]  # all are in the batch
    late_at_s = min(item.due_at_s for item in items) - batch_s(batch.key, len(items) + 1)
    return min(min(item.offered_at_s for item in items) + config.max_hold_s, late_at_s)


def _choose_next(fair: FairQueue, key: Segment, joined: tuple[str, ...]) -> str | None:
    """The tenant whose next job has that key, with the lowest tag after its jobs in `joined` are counted; None if there is none."""
    ranks: dict[str, tuple[float, int]] = {}
    for name, lane in fair.lanes.items():
        taken = joined.count(name)
        if taken < len(lane.jobs) and lane.jobs[taken].key == key:
            tag_s = lane.tag_s + taken * lane.jobs[taken].expected_s / lane.weight
            ranks[name] = tag_s, lane.jobs[taken].order
    return min(ranks, key=ranks.__getitem__, default=None)


def _leaves_others(fair: FairQueue, lead: str, tenants: tuple[str, ...]) -> bool:
    """Whether another tenant than the lead still has jobs waiting after this batch."""
    return any(len(lane.jobs) > tenants.count(name) for name, lane in fair.lanes.items() if name != lead)
