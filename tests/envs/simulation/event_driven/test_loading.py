"""Tests of on-demand model loading in the event-driven simulator."""

from __future__ import annotations

import msgspec
import pytest

from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.workload import BackgroundConfig
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.messages import CHUNK_BYTES, Decision, Outcome
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.topology import LinkConfig
from drlctl.runtime.transport.link_rates import ConstantRate
from tests.envs.profiles import GRAPH_BYTES, WEIGHTS_BYTES, make_profile, with_loading
from tests.envs.simulation.event_driven.episodes import (
    EDGE_ONLY,
    SEED,
    EpisodeResult,
    run_episode,
    steady,
    with_tier,
    without_overheads,
)

INT8 = msgspec.structs.replace(EDGE_ONLY, variant="int8")
ALL_OF_FP32_S = 0.040 + 0.010 + 7 * 0.005
"""Time to load weights, a session and seven stages."""
RATE_BYTES_PER_S, DELAY_S = 1e6, 0.025
WAN = LinkConfig(rate=ConstantRate(bytes_per_s=RATE_BYTES_PER_S), down_rate=ConstantRate(bytes_per_s=RATE_BYTES_PER_S), delay_s=DELAY_S)


def calm(num_requests: int) -> Scenario:
    """Requests that never wait for each other, without background load."""
    scenario = msgspec.structs.replace(steady(0.2, num_requests=num_requests), background=BackgroundConfig())
    return msgspec.structs.replace(scenario, topology=msgspec.structs.replace(scenario.topology, wan=WAN))


def run_with(scenario: Scenario, *chosen: Decision, profile: Profile | None = None) -> EpisodeResult:
    """Run an episode with these decisions and without runtime overheads."""
    return run_episode(scenario, profile or with_loading(without_overheads(make_profile(scenario))), SEED, chosen)


def edge_loads_s(outcomes: list[Outcome]) -> list[float]:
    """Each request's wait for models on the edge."""
    return [outcome.breakdown.load_s[1] for outcome in outcomes]


def test_only_the_first_request_waits_for_loading() -> None:
    """The first request waits for weights, session and stages, and the second finds them loaded."""
    late = with_tier(calm(2), "edge", model_memory_bytes=10_000_000)
    observations, outcomes, _ = run_with(late, EDGE_ONLY, EDGE_ONLY)
    assert edge_loads_s(outcomes) == pytest.approx([ALL_OF_FP32_S, 0.0], abs=1e-9)
    always = run_with(calm(2), EDGE_ONLY, EDGE_ONLY).outcomes
    assert [outcome.latency_s for outcome in outcomes] == pytest.approx(
        [always[0].latency_s + ALL_OF_FP32_S, always[1].latency_s], abs=1e-9
    )
    device, edge, cloud = ([node.loaded for node in nodes] for nodes in zip(*(each.nodes for each in observations), strict=True))
    assert edge == [(), ("digits-cnn/fp32",)]
    assert device == cloud == [("digits-cnn/fp32", "digits-cnn/int8")] * 2


def test_segments_of_a_variant_share_weights() -> None:
    """Another segment of a loaded variant needs no second copy of the weights."""
    half = msgspec.structs.replace(EDGE_ONLY, cuts=(0, 3))
    late = with_tier(calm(2), "edge", model_memory_bytes=10_000_000)
    assert edge_loads_s(run_with(late, EDGE_ONLY, half).outcomes) == pytest.approx([ALL_OF_FP32_S, 0.010 + 3 * 0.005], abs=1e-9)


def test_variants_that_do_not_fit_together_evict_each_other() -> None:
    """If memory suffices for one variant, each change of variant loads again."""
    tight = with_tier(calm(5), "edge", model_memory_bytes=GRAPH_BYTES + WEIGHTS_BYTES)
    outcomes = run_with(tight, EDGE_ONLY, INT8, EDGE_ONLY, EDGE_ONLY, INT8).outcomes
    int8_s = ALL_OF_FP32_S / 2
    assert edge_loads_s(outcomes) == pytest.approx([ALL_OF_FP32_S, int8_s, ALL_OF_FP32_S, 0.0, int8_s], abs=1e-9)


def test_what_never_fits_is_refused() -> None:
    """A request whose model never fits into memory fails with `overload`."""
    tiny = with_tier(calm(1), "edge", model_memory_bytes=WEIGHTS_BYTES)
    (outcome,) = run_with(tiny, EDGE_ONLY).outcomes
    assert outcome.status == "overload"


def test_a_cold_edge_fetches_over_the_wan() -> None:
    """An edge without files waits for their transfer over the wan, and then for loading.

    graph, first part of weights      requested at once, sent one after the other
    second and third part             each a delay to the cloud, its bytes, and a delay back
    then                              storing and loading
    """
    scenario = calm(2)
    cold = msgspec.structs.replace(scenario, topology=msgspec.structs.replace(scenario.topology, distribute=True))
    outcomes = run_with(cold, EDGE_ONLY, EDGE_ONLY).outcomes
    assert WEIGHTS_BYTES - 2 * CHUNK_BYTES > 0
    fetch_s = 3 * 2 * DELAY_S + (GRAPH_BYTES + WEIGHTS_BYTES) / RATE_BYTES_PER_S
    first_s, second_s = edge_loads_s(outcomes)
    assert first_s == pytest.approx(fetch_s + 0.002 + ALL_OF_FP32_S, abs=0.005)  # plus four headers
    assert first_s >= fetch_s + 0.002 + ALL_OF_FP32_S
    assert second_s == 0
    assert outcomes[0].breakdown.load_s == (0.0, first_s, 0.0)


def test_a_cold_device_fetches_through_the_edge() -> None:
    """A device without files gets them through the edge, which keeps them for itself."""
    scenario = calm(2)
    cold = msgspec.structs.replace(scenario, topology=msgspec.structs.replace(scenario.topology, distribute=True))
    device = Decision(model="digits-cnn", variant="int8", cuts=(7, 7), exit=2)
    outcomes = run_with(cold, device, INT8).outcomes
    through_s, load_s = outcomes[0].breakdown.load_s[0], ALL_OF_FP32_S / 2
    assert through_s > 4 * DELAY_S + 2 * 0.002 + load_s
    assert edge_loads_s(outcomes) == pytest.approx([0.0, load_s], abs=1e-9)


def test_every_episode_begins_with_nothing_loaded() -> None:
    """Every episode starts without loaded models, so that the same seed gives the same episode."""
    late = with_tier(calm(1), "edge", model_memory_bytes=10_000_000)
    first, second = (run_with(late, EDGE_ONLY).outcomes for _ in range(2))
    assert first == second


def test_a_profile_without_loading_times_is_refused() -> None:
    """A profile without loading times is refused."""
    late = with_tier(calm(1), "edge", model_memory_bytes=10_000_000)
    with pytest.raises(InvalidProfile, match="measure it again"):
        SimulationConstants(late, make_profile(late), "validation")
