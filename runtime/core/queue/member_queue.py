"""Fair queueing in two levels: equal shares for the members of a site, then weights for tenants.

A member is the device whose key has authenticated a request. Requests without a key belong to the
member "". So a device gains nothing by opening more connections or by naming more tenants.
Both levels use start-time fair queueing with a credit, which fair_queue.py explains.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import dataclass

from drlctl.runtime.core.queue.fair_queue import FairQueue, Lane, Waiting
from drlctl.runtime.inference.tenancy import TenancyConfig

# The tuning constants are judgements, and do not come from measurements.
YIELD_SHARE = 0.75
"""The share of its slack for which a job lets more urgent jobs of other members pass.

At 0, strict turns would make requests late even when there is capacity for all of them. At 1, the
job that yields would have no reserve left.
"""
MAX_YIELD_S = 0.1
"""The longest time for which a job yields like that, however much slack it has.

It bounds what a member can gain by setting short deadlines, to half of the default credit.
"""
OVERLOAD_SHARE = 0.1
"""A member is in lasting overload while more than this share of its recent jobs are shed.

The queue then drops its jobs that would be barely on time, which a single refusal does not justify.
"""
SHED_SMOOTHING = 0.05
"""The weight of one job in a member's share of shed jobs.

The share spans about 20 jobs, and passes OVERLOAD_SHARE at the third shed job in a row.
"""
MAX_MEMBERS = 4096
"""The most members whose past service is remembered.

An edge names devices to its cloud, and could otherwise fill its memory. At the limit, members
without a waiting job are forgotten, so it is as large as the largest fleet of a topology.
"""


@dataclass(slots=True)
class _Share:
    """One member's waiting jobs, and its past service."""

    tenants: FairQueue
    tag_s: float
    """The virtual time at which its next job may start."""
    shed_share: float = 0.0
    """The share of its recent jobs that were shed."""


class MemberQueue:
    """The waiting jobs of a node."""

    def __init__(self, tenancy: TenancyConfig) -> None:
        self.jobs: dict[int, Waiting] = {}
        """All waiting jobs, by their `order`."""
        self._tenancy = tenancy
        self._shares: dict[str, _Share] = {}
        self._backlogged: dict[str, _Share] = {}
        """The shares of the members that have waiting jobs."""
        self._virtual_s = 0.0
        self._last_tag_s = 0.0
        """The largest tag that any member has reached."""

    def push(self, item: Waiting, overtaken: Container[int] = (), *, is_node_idle: bool) -> None:
        """Add a job. On an idle node, nobody is held back for earlier use."""
        share = self._find_share(item.member)
        if is_node_idle:
            self._virtual_s = max(self._virtual_s, self._last_tag_s)
            share.tenants.rest()
        share.tag_s = self._compute_tag_s(item.member)
        share.tenants.push(item, overtaken)
        self._backlogged[item.member] = share
        self.jobs[item.order] = item

    def remove(self, item: Waiting) -> None:
        """Remove a job without a charge."""
        del self.jobs[item.order]
        tenants = self._backlogged[item.member].tenants
        tenants.remove(item)
        if not tenants.num_waiting:
            del self._backlogged[item.member]

    def choose_next(self, at_s: float) -> Waiting:
        """The job whose turn it is, or a more urgent one that it can let pass.

        At least one must wait.
        """
        shares = self._backlogged.values()
        entitled = min(shares, key=lambda each: each.tag_s).tenants.choose_next()
        if len(shares) == 1:
            return entitled

        urgent = min(
            [each.tenants.choose_next() for each in shares], key=lambda each: each.due_at_s
        )
        return urgent if self._may_yield(entitled, urgent, at_s) else entitled

    def _may_yield(self, entitled: Waiting, urgent: Waiting, at_s: float) -> bool:
        """Whether the job whose turn it is can let a more urgent one pass."""
        is_busier = self._count_waiting(urgent.member) > self._count_waiting(entitled.member)
        if self.has_credit(entitled.member) and is_busier:
            return False  # the urgent job is late because of its own member's load

        wait_s = at_s - entitled.offered_at_s + urgent.expected_s / urgent.capacity.num_workers
        alone_s = entitled.capacity.slowdown.last * entitled.work_s
        slack_s = entitled.due_at_s - entitled.offered_at_s - alone_s
        return wait_s < min(YIELD_SHARE * slack_s, MAX_YIELD_S)

    def _count_waiting(self, member: str) -> int:
        return self._backlogged[member].tenants.num_waiting

    def serve(self, batch: list[Waiting], duration_s: float) -> None:
        """Remove the jobs that start, and charge each an equal part of the batch's duration."""
        lead = self._backlogged[batch[0].member]
        lead.tenants.begin(batch[0].tenant)
        lowest_tag_s = min([each.tag_s for each in self._backlogged.values()])
        self._virtual_s = max(self._virtual_s, lowest_tag_s)

        charge_s = duration_s / len(batch)
        for item in batch:
            share = self._backlogged[item.member]
            share.tenants.charge(item.tenant, charge_s)
            share.tag_s += charge_s
            share.shed_share *= 1 - SHED_SMOOTHING
            self._last_tag_s = max(self._last_tag_s, share.tag_s)
            self.remove(item)

    def note_shed(self, member: str) -> None:
        """Count a job that was refused or dropped because it would have waited too long."""
        share = self._find_share(member)
        share.shed_share += SHED_SMOOTHING * (1 - share.shed_share)

    def is_overloaded(self, member: str) -> bool:
        """Whether a member's jobs keep being shed."""
        return self._find_share(member).shed_share > OVERLOAD_SHARE

    def has_credit(self, member: str) -> bool:
        """Whether a member has lately used clearly less than its share."""
        return self._compute_tag_s(member) < self._virtual_s - self._tenancy.credit_s / 2

    def list_in_order(self) -> list[Waiting]:
        """All jobs, in the order in which they would start one by one."""
        tagged = [pair for share in self._backlogged.values() for pair in _list_tagged(share)]
        return [item for _, item in sorted(tagged, key=lambda pair: pair[0])]

    def estimate_ahead_s(
        self, member: str, tenant: str | None, deadline_at_s: float, overtaken: Container[int] = ()
    ) -> float:
        """The expected seconds of the waiting jobs that would start before a member's new job.

        If `tenant` is None, the new job waits behind all jobs of its member.
        """
        own = self._backlogged.get(member)
        if own is None:
            own_s = 0.0
        elif tenant is None:
            own_s = own.tenants.waiting_s
        else:
            own_s = own.tenants.estimate_ahead_s(tenant, deadline_at_s, overtaken)

        start_s = self._compute_tag_s(member) + own_s
        others = [share for share in self._backlogged.values() if share is not own]
        return own_s + sum([_sum_before_s(share, start_s) for share in others])

    def _compute_tag_s(self, member: str) -> float:
        """The virtual time at which a member's next job may start."""
        if member in self._backlogged:
            return self._backlogged[member].tag_s
        return max(self._find_share(member).tag_s, self._virtual_s - self._tenancy.credit_s)

    def _find_share(self, member: str) -> _Share:
        """A member's share. A new member starts with its full credit."""
        if member not in self._shares:
            if len(self._shares) >= MAX_MEMBERS:
                self._shares = self._backlogged.copy()
            credit_s = self._tenancy.credit_s
            lanes = {tenant.name: Lane(tenant.weight) for tenant in self._tenancy.tenants}
            self._shares[member] = _Share(FairQueue(lanes, credit_s), self._virtual_s - credit_s)
        return self._shares[member]


def _list_tagged(share: _Share) -> Iterator[tuple[float, Waiting]]:
    """A member's jobs in their order, each with the virtual time at which it may start."""
    tag_s = share.tag_s
    for item in share.tenants.list_in_order():
        yield tag_s, item
        tag_s += item.expected_s


def _sum_before_s(share: _Share, start_s: float) -> float:
    """Expected seconds of a member's jobs that start until this virtual time, if all are alike."""
    if share.tag_s > start_s:
        return 0.0
    waiting_s = share.tenants.waiting_s
    return min(waiting_s, start_s - share.tag_s + waiting_s / share.tenants.num_waiting)
