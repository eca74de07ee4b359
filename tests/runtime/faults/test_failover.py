"""Simulation test: when a tier dies, its requests are answered by others."""

from __future__ import annotations

import pytest

from tests.support.faults.machines import TIMEOUT_S
from tests.support.faults.network import CLOUD, EDGE, Network
from tests.support.faults.seeds import seeds

RATE_PER_S = 12.0
LASTS_S = 3.0


def failures_with_a_kill(seed: int, victim: str, deadline_s: float) -> list[tuple[float, float]]:
    """Start and end of each failed request, in seconds after a node was killed.

    The controller keeps choosing the dead tier.
    """
    network = Network(seed)
    clock, rng = network.clock, network.rng
    clock.run(clock.now_s + 0.3)
    start_s, num = clock.now_s, round(RATE_PER_S * LASTS_S)
    for request_id in range(num):
        clock.at(start_s + rng.uniform(0, LASTS_S), network.submit, request_id, None, deadline_s)

    killed_s = start_s + rng.uniform(0.3, LASTS_S - 1.0)
    clock.at(killed_s, network.kill, victim)
    # This network has no connections that could close, so only a silence tells that the node has
    # lost its requests.
    clock.at(killed_s + TIMEOUT_S + rng.uniform(0.15, 0.6), network.start, victim)
    clock.run(start_s + LASTS_S + deadline_s + 0.5)
    ends = {request_id: network.outcomes[request_id][0] for request_id in range(num)}
    failed = {
        request_id: end_s for request_id, (end_s, outcome) in ends.items() if outcome.status != "ok"
    }
    return [
        (network.sent[request_id][0] - killed_s, end_s - killed_s)
        for request_id, end_s in failed.items()
    ]


@pytest.mark.slow
@pytest.mark.parametrize("victim", [EDGE, CLOUD])
def test_requests_survive_the_death_of_a_tier(victim: str) -> None:
    """Every request is answered if its deadline leaves time to notice the death and to compute
    elsewhere.
    """
    for seed in seeds(8):
        assert failures_with_a_kill(seed, victim, TIMEOUT_S + 0.6) == [], seed


@pytest.mark.slow
@pytest.mark.parametrize("victim", [EDGE, CLOUD])
def test_only_requests_under_way_miss_a_short_deadline(victim: str) -> None:
    """They wait for the dead tier until its timeout. Later requests avoid it at once."""
    for seed in seeds(8):
        assert all(
            start_s < 0 < end_s
            for start_s, end_s in failures_with_a_kill(seed, victim, TIMEOUT_S + 0.1)
        ), seed
