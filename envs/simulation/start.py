"""The time before a simulated episode, in which nodes measure their links as live nodes do."""

from __future__ import annotations

import math

import numpy as np

from drlctl.envs.system import PREPARE_S
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.messages import TIERS

BOOT_S = 1.0
"""When the first node starts. It is not 0, because state machines use that time for "never"."""
_PHASE_SALT = 13
_SPEED_SALT = 17


def compute_time_zero_s(topology: Topology) -> float:
    """The simulated time at which an episode starts. It leaves the nodes time for several pings."""
    period_s = topology.telemetry_period_s
    delays_s = sum(
        max(link.delay_s for key, link in topology.links.items() if key.endswith(kind))
        for kind in ("uplink", "wan")
    )
    num_periods = math.ceil((PREPARE_S + 4 * delays_s) / period_s) + 3
    return BOOT_S + num_periods * period_s


def draw_first_pings_s(topology: Topology, seed: int) -> list[float]:
    """When the first device, the edges and each further device send their first ping."""
    rng = np.random.default_rng([seed & 0xFFFFFFFF, _PHASE_SALT])
    phases = rng.random(1 + topology.num_devices)
    return [BOOT_S + phase * topology.telemetry_period_s for phase in phases.tolist()]


def draw_first_steps(topology: Topology, seed: int) -> dict[str, int]:
    """Where each node starts in the profile's `speed_trace`, tier by tier."""
    names = [name for tier in TIERS for name in topology.list_names(tier)]
    steps = np.random.default_rng([seed & 0xFFFFFFFF, _SPEED_SALT]).integers(2**31, size=len(names))
    return dict(zip(names, steps.tolist(), strict=True))
