"""Forms batches from the waiting jobs, and decides how long to wait for more.

The job whose turn it is leads the batch. Jobs for the same segment join it in the queue's order, as
long as none of them misses its deadline, and no other tenant waits more than `max_stretch_s`
longer.

Sources: Crankshaw et al., Clipper, NSDI 2017, section 4.3 (batches as large as the latency bound
allows, and delayed batching). Shen et al., Nexus, SOSP 2019 (early drop).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from drlctl.runtime.core.queue.fair_queue import Waiting

EstimateEnd = Callable[[float], float]
"""Work in seconds at slowdown 1 -> when it would end if it started now."""


def sum_work_s(batch: Sequence[Waiting]) -> float:
    """The time of a batch at slowdown 1. Only its first job pays the fixed part."""
    return batch[0].fixed_s + sum([item.work_s - item.fixed_s for item in batch])


def gather(waiting: Sequence[Waiting], max_stretch_s: float, end_of: EstimateEnd) -> list[Waiting]:
    """The largest batch with the first of the waiting jobs."""
    lead = waiting[0]
    joined = [lead]
    size = 1
    work_s = lead.work_s
    due_at_s = lead.due_at_s
    stretched_at_s = end_of(work_s) + max_stretch_s
    num_others = sum(item.tenant != lead.tenant for item in waiting)

    for item in waiting[1:]:
        if item.key != lead.key or len(joined) == lead.capacity.max_batch:
            continue
        end_at_s = end_of(work_s + item.work_s - item.fixed_s)
        if end_at_s > min(due_at_s, item.due_at_s):
            continue
        joined.append(item)
        work_s += item.work_s - item.fixed_s
        due_at_s = min(due_at_s, item.due_at_s)
        num_others -= item.tenant != lead.tenant
        if end_at_s <= stretched_at_s or not num_others:
            size = len(joined)
    return joined[:size]


def is_holding_back(
    batch: Sequence[Waiting], waiting: Sequence[Waiting], end_of: EstimateEnd
) -> bool:
    """Whether a batch is so small that the jobs behind it cannot all follow on time in the next
    one.

    In overload, the oldest job would otherwise keep every batch small, and so the throughput low.
    """
    lead = batch[0]
    taken = {item.order for item in batch}
    rest = [item for item in waiting if item.key == lead.key and item.order not in taken]
    max_batch = lead.capacity.max_batch
    if len(rest) < 2 or len(batch) == max_batch:
        return False

    # The next batch also needs room for the jobs that arrive meanwhile.
    end_at_s = end_of(sum_work_s(batch) + sum_work_s([*rest, *batch][:max_batch]))
    num_late = sum(item.due_at_s < end_at_s for item in rest)
    if num_late < 2:  # dropping the lead costs one request
        return False
    others = sorted([*batch[1:], *rest], key=lambda item: item.due_at_s)
    return num_late > len(batch) or len(gather(others, math.inf, end_of)) > len(batch)


def compute_hold_until_s(batch: Sequence[Waiting], max_hold_s: float, slowdown: float) -> float:
    """Until when a batch may wait for another job, so that it still meets its deadlines with it."""
    if not max_hold_s or len(batch) >= batch[0].capacity.max_batch:
        return -math.inf
    latest_at_s = min(item.due_at_s for item in batch) - slowdown * sum_work_s([*batch, batch[0]])
    return min(min(item.offered_at_s for item in batch) + max_hold_s, latest_at_s)
