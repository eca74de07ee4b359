"""Start-time fair queueing, with a bounded credit for tenants that used less than their share.

Within a tenant, the earliest deadline is first. Each tenant has a tag, the virtual time at which
its next job may start:

    a job starts              virtual time <- max(virtual time, its tenant's tag)
                              tag <- tag + expected_s / weight
    a tenant has work again   tag <- max(tag, virtual time - credit_s / weight)
    the worker becomes idle   virtual time <- the largest tag
    next job                  of the tenant with the lowest tag; equal tags in order of arrival

No worker idles while a job waits. The bounds below are those for one worker.

Why a credit: requests come in bursts, even from a tenant whose average load is below its share. In
the published algorithm (credit_s = 0), a tenant whose lane is empty for a moment loses the share
that it has not used. Its next burst is served at the rate of its share, or at the rate that other
tenants leave free, so its latency depends on their load. With a credit, a burst is served at once
until the credit is used up.

Bounds, with l for a tenant's longest job and w for its weight:

* While a tenant g always has jobs waiting, any other tenant f gets, per weight, at most
  l_f / w_f + l_g / w_g + credit_s / w_f more service than g. This is the published bound plus the
  credit, once and not for each burst: tags and virtual time never decrease, a waiting tenant is at
  most credit_s / w behind virtual time, and no tenant is more than l / w ahead of it. (This holds
  for jobs that run alone. A job that joins another tenant's batch may get further ahead.)
* No tenant starves: the first job of g starts after each other tenant i has had at most
  credit_s + l_i + l_g w_i / w_g. In the worst case all others use their credits at the same time,
  so choose a smaller credit for many tenants.
* A tenant that was idle for long has its credit too. It waits for at most one job of each other
  tenant, and for credit_s (1 - w_i / w_g) of each tenant with less weight.

When the worker becomes idle, virtual time moves up to the largest tag. Tenants that are ahead
therefore do not pay later for service that delayed no other tenant. Tenants that are behind keep
their credits, because a worker with 80 % load is often idle briefly. Simulated p95 of a tenant at
60 % of its share, beside another at its share (jobs of 10 and 2 ms): 23 ms if credits are kept, 62
ms if idle times cancel them, 64 ms without credits.

Why not deficit round robin: jobs cannot be interrupted, so a tenant that returns waits for the
running job and for all jobs that are served before its own. Here that is at most one job of each
other tenant, if it has its credit and the weights are equal. With round robin it is a whole round,
in which each other tenant spends a quantum that grows with its weight and must be at least as large
as the longest job of any tenant. Start tags also need no model of the worker's speed, which varies.

Sources: Goyal, Vin, Cheng, Start-time Fair Queuing, SIGCOMM 1996, section 2 (algorithm, also at
idle times; fairness within l_f / w_f + l_m / w_m over any interval in which both tenants wait;
delay). The credit is that of a task which slept in Linux's Completely Fair Scheduler before 6.6
(place_entity in kernel/sched/fair.c: its virtual runtime is at least the lowest one minus a
threshold). Shreedhar and Varghese, Efficient Fair Queuing using Deficit Round Robin, SIGCOMM 1995,
sections 3 and 4 (quantum, latency).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Container
from dataclasses import dataclass, field

import msgspec

from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.core.events import Run
from drlctl.runtime.core.queue.capacity import Capacity


class Waiting(msgspec.Struct, eq=False, kw_only=True):
    """A waiting job. Times are those of the node's own clock."""

    job: Run
    capacity: Capacity
    work_s: float
    """Its duration alone at a measured slowdown of 1. It includes the emulated slowdown."""
    fixed_s: float = 0.0
    """The part of `work_s` that a batch pays only once."""
    member: str = ""
    tenant: str
    offered_at_s: float
    expires_at_s: float
    """Time from which it is not worth starting."""
    due_at_s: float
    """The time by which it must be done for the request to meet its deadline.

    That is `expires_at_s` minus the time that the request needs afterwards.
    """
    key: Segment | None = None
    """Jobs with the same key may run as a batch; None: runs alone."""
    keeps_place: bool = False
    """Whether no job may overtake it."""
    is_lent: bool = False
    """Whether a device computes it for a neighbour."""
    order: int = 0
    """Rank by arrival. The queue sets it."""
    expected_s: float = 0.0
    """The time for which it will occupy a worker of the busy node. The queue sets it."""


@dataclass(slots=True)
class Lane:
    """One tenant's waiting jobs, and its tag."""

    weight: float
    jobs: deque[Waiting] = field(default_factory=deque)
    waiting_s: float = 0.0
    """Sum of the expected seconds of the waiting jobs."""
    tag_s: float = 0.0
    """Virtual time at which its next job may start, in seconds of service per unit of weight."""

    def find_place(self, deadline_at_s: float, overtaken: Container[int] = ()) -> tuple[int, float]:
        """Find the place in this lane at which a new job would wait.

        Args:
            deadline_at_s: The deadline of the new job.
            overtaken: The ids of the requests that it passes whatever their deadlines are.

        Returns:
            Its index, and the expected seconds of the jobs before it.
        """
        index = len(self.jobs)
        ahead_s = self.waiting_s
        for item in reversed(self.jobs):
            has_priority = item.expires_at_s <= deadline_at_s or item.keeps_place
            if has_priority and item.job.request_id not in overtaken:
                return index, max(0.0, ahead_s)
            index -= 1
            ahead_s -= item.expected_s
        return 0, 0.0


class FairQueue:
    """The lanes of all tenants, and virtual time. The owner decides about expiry and batches."""

    def __init__(self, lanes: dict[str, Lane], credit_s: float = 0.0) -> None:
        self.lanes = lanes
        self._credit_s = credit_s
        self.num_waiting = 0
        self.virtual_s = 0.0
        """Virtual time, in seconds of service per unit of weight. It never decreases."""

    def push(self, item: Waiting, overtaken: Container[int] = ()) -> None:
        """Insert a job into its tenant's lane, by its deadline."""
        lane = self.lanes[item.tenant]
        if not lane.jobs:
            lane.tag_s = self._compute_return_tag_s(lane)
        index, _ = lane.find_place(item.expires_at_s, overtaken)
        lane.jobs.insert(index, item)
        lane.waiting_s += item.expected_s
        self.num_waiting += 1

    def remove(self, item: Waiting) -> None:
        """Remove a job without a charge."""
        lane = self.lanes[item.tenant]
        lane.jobs.remove(item)
        lane.waiting_s = max(0.0, lane.waiting_s - item.expected_s) if lane.jobs else 0.0
        self.num_waiting -= 1

    def choose_next(self) -> Waiting:
        """The job that starts next. At least one must wait."""
        backlogged = [lane for lane in self.lanes.values() if lane.jobs]
        return min(backlogged, key=lambda lane: (lane.tag_s, lane.jobs[0].order)).jobs[0]

    def list_in_order(self) -> list[Waiting]:
        """All jobs, in the order in which they would start one by one."""
        ranks = {}
        for lane in self.lanes.values():
            tag_s = lane.tag_s
            for item in lane.jobs:
                ranks[item] = (tag_s, item.order)
                tag_s += item.expected_s / lane.weight
        return sorted(ranks, key=ranks.__getitem__)

    def begin(self, tenant: str) -> None:
        """Serve this tenant next: virtual time moves up to its tag.

        Call `charge` for the jobs that start.
        """
        self.virtual_s = max(self.virtual_s, self.lanes[tenant].tag_s)

    def charge(self, tenant: str, seconds: float) -> None:
        """Charge the tenant for this many seconds of service."""
        lane = self.lanes[tenant]
        lane.tag_s += seconds / lane.weight

    def rest(self) -> None:
        """Move virtual time up to the largest tag, because the worker is idle and no job waits."""
        self.virtual_s = max(self.virtual_s, *(lane.tag_s for lane in self.lanes.values()))

    @property
    def waiting_s(self) -> float:
        """Expected seconds of all waiting jobs."""
        return sum(lane.waiting_s for lane in self.lanes.values())

    def estimate_ahead_s(
        self, tenant: str, deadline_at_s: float = math.inf, overtaken: Container[int] = ()
    ) -> float:
        """The expected seconds of the waiting jobs that would start before a tenant's new job.

        Exact for a single tenant whose jobs run alone and do not expire. With several tenants, jobs
        that others offer later with a lower tag are missing: at most their weight times the virtual
        time until the start, plus their credit and one job each. Batches make the estimate too
        high.
        """
        own = self.lanes[tenant]
        _, own_s = own.find_place(deadline_at_s, overtaken)
        tag_s = own.tag_s if own.jobs else self._compute_return_tag_s(own)
        start_s = tag_s + own_s / own.weight
        return own_s + sum(
            _sum_before_s(lane, start_s) for lane in self.lanes.values() if lane is not own
        )

    def _compute_return_tag_s(self, lane: Lane) -> float:
        """New tag of an empty lane that gets a job."""
        return max(lane.tag_s, self.virtual_s - self._credit_s / lane.weight)


def _sum_before_s(lane: Lane, start_s: float) -> float:
    """Expected seconds of a lane's jobs with start tags up to `start_s`."""
    seconds = 0.0
    tag_s = lane.tag_s
    for item in lane.jobs:
        if tag_s > start_s:
            break
        seconds += item.expected_s
        tag_s += item.expected_s / lane.weight
    return seconds
