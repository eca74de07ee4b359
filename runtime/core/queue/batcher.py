"""Forms batches from the waiting jobs, and decides how long to wait for more.

The job whose turn it is leads the batch. Jobs for the same segment join it in the queue's order, as
long as none of them misses its deadline, and no other tenant waits more than `max_stretch_s`
longer. An accelerator pads a batch to one of a few sizes. It takes the next smaller size instead if
that needs less time for each job.

Sources: Crankshaw et al., Clipper, NSDI 2017, section 4.3 (batches as large as the latency bound
allows, and delayed batching). Shen et al., Nexus, SOSP 2019 (early drop).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from drlctl.runtime.core.queue.fair_queue import Waiting

EstimateEnd = Callable[[float], float]
"""Maps a `work_s` (see `sum_work_s`) to the time at which it would end if it started now."""


def sum_work_s(batch: Sequence[Waiting]) -> float:
    """The duration of a batch at a measured slowdown of 1.

    Only its first job pays the fixed part.
    """
    rows_s = sum([item.work_s - item.fixed_s for item in batch])
    return batch[0].fixed_s + rows_s + _estimate_padding_s(batch[0], len(batch))


def _estimate_padding_s(lead: Waiting, num_rows: int) -> float:
    if num_rows < 3:
        return 0.0
    return max(0, lead.capacity.count_padding(num_rows)) * (lead.work_s - lead.fixed_s)


def gather(waiting: Sequence[Waiting], max_stretch_s: float, end_of: EstimateEnd) -> list[Waiting]:
    """The largest batch that the first of the waiting jobs can lead.

    Args:
        waiting: The waiting jobs, in the order of the queue.
        max_stretch_s: How much longer the batch may take than its lead alone, if a job of another
            tenant is left waiting.
        end_of: Estimates when a batch would end.
    """
    lead = waiting[0]
    joined = [lead]
    allowed_size = 1
    work_s = each_s = lead.work_s
    due_at_s = lead.due_at_s
    stretched_at_s = end_of(work_s) + max_stretch_s
    num_others_waiting = sum(1 for item in waiting if item.tenant != lead.tenant)

    for item in waiting[1:]:
        if item.key != lead.key or len(joined) == lead.capacity.max_batch:
            continue
        padded_s = work_s + item.work_s - item.fixed_s + _estimate_padding_s(lead, len(joined) + 1)
        end_at_s = end_of(padded_s)
        if end_at_s > min(due_at_s, item.due_at_s):
            continue

        joined.append(item)
        work_s += item.work_s - item.fixed_s
        due_at_s = min(due_at_s, item.due_at_s)
        if item.tenant != lead.tenant:
            num_others_waiting -= 1
        # A batch that is too long becomes allowed again once all other tenants' jobs are in it.
        is_fair = end_at_s <= stretched_at_s or not num_others_waiting
        if is_fair and (lead.capacity.is_cpu or padded_s / len(joined) <= each_s):
            allowed_size = len(joined)
            each_s = padded_s / len(joined)
    return joined[:allowed_size]


def is_holding_back(
    batch: Sequence[Waiting], waiting: Sequence[Waiting], end_of: EstimateEnd
) -> bool:
    """Whether a batch is so small that the jobs behind it cannot all be on time in the next one.

    The queue then drops its lead. In overload, the oldest job would otherwise keep every batch
    small, and so the throughput low.
    """
    lead = batch[0]
    taken = {item.order for item in batch}
    rest = [item for item in waiting if item.key == lead.key and item.order not in taken]
    max_batch = lead.capacity.max_batch
    if len(rest) < 2 or len(batch) == max_batch:
        return False

    # The next batch also needs room for the jobs that arrive meanwhile.
    next_batch = [*rest, *batch][:max_batch]
    end_at_s = end_of(sum_work_s(batch) + sum_work_s(next_batch))
    num_late = sum(1 for item in rest if item.due_at_s < end_at_s)
    if num_late < 2:  # dropping the lead costs one request
        return False

    without_lead = sorted([*batch[1:], *rest], key=lambda item: item.due_at_s)
    return num_late > len(batch) or len(gather(without_lead, math.inf, end_of)) > len(batch)


def compute_hold_until_s(
    batch: Sequence[Waiting], max_hold_s: float, measured_slowdown: float
) -> float:
    """Until when a batch may wait for another job, so that it still meets its deadlines with it."""
    if not max_hold_s or len(batch) >= batch[0].capacity.max_batch:
        return -math.inf

    with_one_more_s = measured_slowdown * sum_work_s([*batch, batch[0]])
    latest_at_s = min(item.due_at_s for item in batch) - with_one_more_s
    oldest_at_s = min(item.offered_at_s for item in batch)
    return min(oldest_at_s + max_hold_s, latest_at_s)
