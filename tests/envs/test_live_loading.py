"""Tests of waiting for models on nodes without model files and with little memory, live and simulated."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec
import pytest

from benchmarks.loading import DEADLINE_S, LINK, RATE, VARIANTS, Request, alternating, cold_edge_scenario, run_episode
from drlctl.envs.live.system import launch_live
from drlctl.envs.make import shipped_profile
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.artifacts.segments import files_of, segments_of
from drlctl.runtime.profiling.loading import measure_loading

pytestmark = pytest.mark.timed

NUM_REQUESTS, RATE_PER_S = 10, 1.0
TWICE_THE_DELAY_S = 2 * LINK.delay_s


def files_bytes(manifest: Manifest, request_id: int) -> int:
    """Size of the files that the edge needs for this request."""
    segments = segments_of(manifest, alternating(manifest.num_stages, request_id), "edge")
    return sum({file.sha256: file.num_bytes for segment in segments for file in files_of(manifest, segment)}.values())


def ended_s(request: Request) -> float:
    """Time at which the request was answered."""
    return request.at_s + request.outcome.latency_s


def must_load(requests: list[Request]) -> list[Request]:
    """Requests that arrive after all earlier ones were answered, the last of them with the other variant, which is still loaded."""
    alone = [request for index, request in enumerate(requests) if index and max(map(ended_s, requests[:index])) < request.at_s]
    return [request for request in alone if variant_of(max(requests[: requests.index(request)], key=ended_s)) != variant_of(request)]


def variant_of(request: Request) -> str:
    """The variant that the test decided."""
    assert request.outcome.decided_by == "controller"
    assert request.outcome.decision is not None
    return request.outcome.decision.variant


@pytest.mark.parametrize("place", ["live", "simulated"])
def test_cold_nodes_wait(digits_model: Path, place: str) -> None:
    """Each variant's first request waits for its files, later ones wait for loading, and latencies include these waits."""
    scenario, manifest = cold_edge_scenario(digits_model, RATE_PER_S, NUM_REQUESTS), load_manifest(digits_model)
    profile = msgspec.structs.replace(shipped_profile("digits-cnn"), loading=measure_loading(digits_model))
    system = launch_live(scenario, profile=profile) if place == "live" else EventSystem(scenario, profile, split="test")
    with contextlib.closing(system):
        requests = run_episode(system, manifest.num_stages, seed=5)
    assert [request.outcome.request_id for request in requests] == list(range(NUM_REQUESTS))
    for request in requests:
        assert request.outcome.status == "ok"
        assert request.outcome.latency_s < DEADLINE_S
        assert request.outcome.breakdown.total_s() == pytest.approx(request.outcome.latency_s, abs=1e-6)
    for request_id, first in enumerate(requests[: len(VARIANTS)]):
        travel_s = files_bytes(manifest, request_id) / RATE.bytes_per_s + TWICE_THE_DELAY_S
        assert first.outcome.breakdown.load_s[1] > travel_s
    assert any(request.outcome.breakdown.load_s[1] > 0 for request in requests[len(VARIANTS) :])
    loading = must_load(requests)
    assert loading or place == "live"  # on a busy host, all requests can overlap
    assert all(request.outcome.breakdown.load_s[1] > 0 for request in loading)
