"""Tests of peer offloading between edges in the event-driven simulator."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.envs.scenario import Scenario
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.messages import Outcome
from drlctl.runtime.protocol.peers.handover import HandoverConfig
from drlctl.runtime.topology import LinkConfig
from drlctl.runtime.transport.link_rates import ConstantRate
from tests.envs.simulation.event_driven.episodes import EDGE_ONLY, outcomes_with, steady
from tests.envs.simulation.event_driven.test_sharing import alone_s, wide

NEIGHBOUR = LinkConfig(rate=ConstantRate(bytes_per_s=20e6), down_rate=ConstantRate(bytes_per_s=20e6), delay_s=0.002)


def flooded(num_edges: int, margin_s: float = 0.005) -> Scenario:
    """A scenario whose device overloads its edge, while other edges are idle."""
    scenario = wide(steady(0.3 / alone_s(), neighbours_per_s=0.9 / alone_s()))
    handover = HandoverConfig(margin_s=margin_s) if num_edges > 1 else None
    edge = msgspec.structs.replace(scenario.topology.edge, handover=handover)
    topology = msgspec.structs.replace(scenario.topology, edge=edge, num_edges=num_edges, neighbour=NEIGHBOUR)
    return msgspec.structs.replace(scenario, topology=topology)


@pytest.fixture(scope="module")
def outcomes() -> list[Outcome]:
    """Outcomes with one neighbour."""
    return outcomes_with(flooded(2), EDGE_ONLY)


@pytest.mark.slow
def test_an_overloaded_edge_offloads(outcomes: list[Outcome]) -> None:
    """An overloaded edge offloads part of its requests, and latencies fall."""
    handed = [outcome for outcome in outcomes if outcome.handed_over]
    assert 0.05 < len(handed) / len(outcomes) < 0.95
    alone, helped = (np.median([outcome.latency_s for outcome in each]) for each in (outcomes_with(flooded(1), EDGE_ONLY), outcomes))
    assert helped < 0.6 * alone


@pytest.mark.slow
def test_the_breakdown_has_the_transfer_between_edges(outcomes: list[Outcome]) -> None:
    """The breakdown and the bytes include the transfer to the neighbour and back."""
    for outcome in outcomes:
        assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s, abs=1e-9)
        if outcome.handed_over:
            assert outcome.breakdown.handover_s >= 2 * NEIGHBOUR.delay_s + outcome.handover_bytes[0] / 20e6
            assert outcome.breakdown.compute_s[1] == pytest.approx(alone_s())
            assert min(outcome.handover_bytes) > 0
        else:
            assert outcome.handover_bytes == (0, 0) or outcome.breakdown.handover_s > 0


@pytest.mark.slow
def test_nothing_is_offloaded_below_the_margin() -> None:
    """Nothing is offloaded if the gain is below the margin."""
    assert not any(outcome.handed_over for outcome in outcomes_with(flooded(2, margin_s=60.0), EDGE_ONLY))


@pytest.mark.slow
def test_an_edge_caches_its_neighbours_results() -> None:
    """The device's edge caches results that its neighbour computed."""
    scenario = flooded(3)
    topology = msgspec.structs.replace(scenario.topology, edge=msgspec.structs.replace(scenario.topology.edge, cache=CacheConfig()))
    inputs = msgspec.structs.replace(scenario.workload.inputs, zipf_exponent=3.0)
    workload = msgspec.structs.replace(scenario.workload, inputs=inputs)
    popular = outcomes_with(msgspec.structs.replace(scenario, topology=topology, workload=workload), EDGE_ONLY)
    known = [outcome for outcome in popular if outcome.reused == "cache-exact"]
    assert len(known) > 20
    assert all(outcome.reused_at == "edge" for outcome in known)
