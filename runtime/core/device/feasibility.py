"""Finds an SLO that no machine can meet, even when it is idle.

The estimate is optimistic, so that a warning can be trusted. It has only the measured compute time
of the cheapest allowed decision and the round trip, but no queues, transfers or image decoding.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import HostedModel
from drlctl.runtime.core.policy import DevicePolicy
from drlctl.runtime.messages import Decision, NodeTelemetry
from drlctl.runtime.messages.goals import InfeasibleSlo

NOISE_FACTOR = 1.2
"""The estimate must exceed the SLO by this factor, because measured speeds vary.

Near 1, noise would raise false warnings. A much larger factor would hide SLOs that cannot be met.
"""


class ReachedMachine(NamedTuple):
    """A machine that may compute the device's requests."""

    telemetry: NodeTelemetry
    round_trip_s: float


def find_infeasible_slo(
    node: NodeMachine,
    policies: Mapping[str, DevicePolicy],
    fastest_s: Mapping[str, float],
    at_s: float,
) -> InfeasibleSlo | None:
    """Find the first model that cannot meet the SLO.

    Args:
        node: The device.
        policies: The policy of each model, by the model's name.
        fastest_s: For each model version, the lowest latency of a response that was on time.
        at_s: The current time.
    """
    slo_s = node.limits.deadline_s
    if not slo_s:
        return None
    machines = _list_machines(node, at_s)
    if machines is None:
        return None

    for model, policy in policies.items():
        hosted = node.models.find(model)
        was_met = hosted.version in fastest_s and fastest_s[hosted.version] <= slo_s
        is_measured = all(hosted.version in each.telemetry.speeds for each in machines)
        if was_met or not is_measured:
            continue

        allowance = node.limits.allowance
        allowed = [each for each in policy.decisions if allowance.allows(hosted.manifest, each)]
        least_s = min((_estimate_least_s(hosted, each, machines) for each in allowed), default=0.0)
        if NOISE_FACTOR * slo_s < least_s < math.inf:  # too little memory has its own warning
            return InfeasibleSlo(model, slo_s, least_s)
    return None


def _list_machines(node: NodeMachine, at_s: float) -> list[ReachedMachine] | None:
    """The device and its servers; None while a server is unreachable, because it may be fast."""
    machines = [ReachedMachine(node.make_own_telemetry(at_s), round_trip_s=0.0)]
    if node.limits.max_similarity == 0:  # nothing may leave the device
        return machines

    for peer in node.peers.routes:
        servers = peer.connection.get_telemetry(at_s)
        links = peer.connection.list_link_views(at_s)
        if len(servers) < len(links):
            return None
        for index, server in enumerate(servers):
            delay_s = sum(link.delay_s for link in links[: index + 1])
            machines.append(ReachedMachine(server, round_trip_s=2 * delay_s))
    return machines


def _estimate_least_s(
    hosted: HostedModel,
    decision: Decision,
    machines: Iterable[ReachedMachine],
) -> float:
    """The latency of a decision's stages if the best machine computes all of them."""
    reference_s = sum(hosted.plan(decision).reference_s)
    latencies_s = []
    for telemetry, round_trip_s in machines:
        speed = telemetry.speeds[hosted.version]
        if decision.variant not in speed.absent:
            compute_s = reference_s * speed.get_slowdown(decision.variant) * telemetry.time_factor
            latencies_s.append(round_trip_s + compute_s)
    return min(latencies_s, default=math.inf)
