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

YIELD_SHARE, MAX_YIELD_S = 0.75, 0.1
"""A job lets more urgent ones of other members pass for this share of its slack, and at most this
long. Strict turns would make requests late even when there is capacity for all of them.
"""
OVERLOAD_SHARE, SHED_SMOOTHING = 0.1, 0.05
"""A member is in lasting overload while more than this share of its jobs are shed. The second
number is the weight of one job in that share.
"""
MAX_MEMBERS = 4096
"""The most members whose past service is remembered, because an edge names devices to its cloud."""


@dataclass(slots=True)
class _Share:
    tenants: FairQueue
    tag_s: float
    shed_share: float = 0.0


class MemberQueue:
    """The waiting jobs of a node."""

    def __init__(self, tenancy: TenancyConfig) -> None:
        self.jobs: dict[int, Waiting] = {}
        """All waiting jobs, by their `order`."""
        self._tenancy = tenancy
        self._shares: dict[str, _Share] = {}
        self._backlogged: dict[str, _Share] = {}
        self._virtual_s = 0.0
        self._last_tag_s = 0.0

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
        if self.has_credit(entitled.member) and self._count(urgent.member) > self._count(
            entitled.member
        ):
            return entitled  # the urgent job is late because of its own member's load

        wait_s = at_s - entitled.offered_at_s + urgent.expected_s / urgent.capacity.num_workers
        slack_s = (
            entitled.due_at_s
            - entitled.offered_at_s
            - entitled.capacity.slowdown.last * entitled.work_s
        )
        return urgent if wait_s < min(YIELD_SHARE * slack_s, MAX_YIELD_S) else entitled

    def _count(self, member: str) -> int:
        return self._backlogged[member].tenants.num_waiting

    def serve(self, batch: list[Waiting], duration_s: float) -> None:
        """Remove the jobs that start, and charge each an equal part of the batch's duration."""
        lead = self._backlogged[batch[0].member]
        lead.tenants.begin(batch[0].tenant)
        self._virtual_s = max(
            self._virtual_s, min([each.tag_s for each in self._backlogged.values()])
        )
        for item in batch:
            share = self._backlogged[item.member]
            share.tenants.charge(item.tenant, duration_s / len(batch))
            share.tag_s += duration_s / len(batch)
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
        """Expected seconds of the jobs before a new one.

        With no tenant, it is its member's last.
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
        if member not in self._shares:
            if len(self._shares) >= MAX_MEMBERS:
                self._shares = self._backlogged.copy()
            credit_s = self._tenancy.credit_s
            lanes = {tenant.name: Lane(tenant.weight) for tenant in self._tenancy.tenants}
            self._shares[member] = _Share(FairQueue(lanes, credit_s), self._virtual_s - credit_s)
        return self._shares[member]


def _list_tagged(share: _Share) -> Iterator[tuple[float, Waiting]]:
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
