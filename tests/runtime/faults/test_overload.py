"""Simulation test: a node with far too many requests answers nearly as many in time as it can
compute.
"""

from __future__ import annotations

import pytest

from drlctl.runtime.messages import Decision
from tests.support.core.machines import decision
from tests.support.faults.network import Network
from tests.support.faults.seeds import seeds

CAPACITY_PER_S = 39.0
"""A computation in the simulation takes 25.5 ms on average."""
LASTS_S, DEADLINE_S = 5.0, 0.3


def goodput_per_s(seed: int, given: Decision, rate_per_s: float) -> float:
    """Requests that are answered in time."""
    network = Network(seed)
    clock, rng = network.clock, network.rng
    clock.run(clock.now_s + 0.3)
    start_s, num = clock.now_s, round(rate_per_s * LASTS_S)
    for request_id in range(num):
        clock.at(start_s + rng.uniform(0, LASTS_S), network.submit, request_id, given, DEADLINE_S)
    clock.run(start_s + LASTS_S + 1.0)
    assert len(network.outcomes) == num
    return sum(ended[0][1].status == "ok" for ended in network.outcomes.values()) / LASTS_S


@pytest.mark.long
@pytest.mark.parametrize(
    "given", [decision((3, 3), 1), decision((0, 3), 1)], ids=["device", "edge"]
)
@pytest.mark.parametrize("load", [3.0, 5.0])
def test_goodput_under_overload(given: Decision, load: float) -> None:
    """At least 80 % of what can be computed."""
    values = [goodput_per_s(seed, given, load * CAPACITY_PER_S) for seed in seeds(2)]
    assert sum(values) / len(values) >= 0.8 * CAPACITY_PER_S, values
