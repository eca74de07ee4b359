"""The decision whether an edge offloads work to a neighbour, a node of the same tier.

The edge compares its own expected finishing time with those of its neighbours, from their latest reports. It offloads the work to the
fastest neighbour if that one is expected to finish at least `margin_s` earlier.

    here    wait for the worker + compute
    there   max(transfer of the payload, wait for the worker) + compute at its speed + return of the answer (runtime/routes.py)

The time in the tiers above is the same for both, and the size of the answer is neglected.
Work is offloaded at most once.

Source: Eager, Lazowska, Zahorjan, IEEE TSE SE-12(5), 1986: simple thresholds achieve most of the benefit of load sharing, and a limit
on transfers per job, here one, keeps it stable under load.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from drlctl.runtime.config import check_ranges
from drlctl.runtime.messages import NodeTelemetry
from drlctl.runtime.messages.common import NotNegative


class HandoverConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When an edge offloads work to a neighbour."""

    margin_s: NotNegative = 0.005
    """A request is handed over only if the neighbour is expected to finish it earlier by at least this."""

    def __post_init__(self) -> None:
        check_ranges(self)


def expected_wait_s(node: NodeTelemetry, tenant: str) -> float:
    """Expected seconds that a tenant's next job waits on a node, from its last report.

    On a node with several tenants, each other tenant is served before this one for at most as long as this one's own jobs take, as if
    all weights were equal. Reports do not contain the weights.
    """
    backlog_s = node.backlog_s
    lanes = {lane.tenant: lane.backlog_s for lane in node.tenants}
    if tenant in lanes:
        backlog_s -= sum(max(0.0, other_s - lanes[tenant]) for other_s in lanes.values())
    return max(0.0, backlog_s)


def choose(here_s: float, there_s: Mapping[bytes, float], margin_s: float) -> bytes | None:
    """The neighbour that finishes first, if that is more than `margin_s` before `here_s`; else None."""
    best = min(there_s, key=there_s.__getitem__, default=None)
    return best if best is not None and there_s[best] + margin_s < here_s else None
