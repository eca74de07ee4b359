"""Tests of the scenario and the profile that are made of recorded requests."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.learned.hardware import hardware_of
from drlctl.envs.cost.speeds import TierSpeed
from drlctl.envs.pairing import Pair
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.workload import WorkloadConfig, draw_requests, mean_rate_per_s
from drlctl.runtime.artifacts.manifest import PictureInput
from drlctl.runtime.messages import Outcome, Speed, Tier
from drlctl.runtime.profiling.reference import manifest_profile
from drlctl.runtime.protocol.reports.feedback import ended_of
from drlctl.serving.controller.recorder import Recorded
from drlctl.serving.generalist import generalist_for
from drlctl.workflows.profiles.as_measured import TooFewRequests, as_measured, typical_device
from tests.envs.profiles import make_observation
from tests.runtime.protocol_helpers import tiny_manifest

MANIFEST = replace(tiny_manifest(), pictures=PictureInput(decode_s=0.002))
"""It takes 31 ms on the host that built it."""
REFERENCE = manifest_profile(MANIFEST)
STEADY_S = np.arange(200) / 5


def requests_at(times_s: Iterable[float], slowdown: float = 20.0, *, has_edge: bool = True, **seen: object) -> list[Recorded]:
    """Of a device with one server that has four cores."""
    speeds: dict[Tier, TierSpeed] = {"device": TierSpeed(Speed((("fp32", slowdown),), decoding=5.0))}
    if has_edge:
        speeds["edge"] = TierSpeed(Speed((("fp32", 0.5),), speedup=2.0), num_cores=4)
    observation = make_observation(edge__reachable=has_edge, cloud__reachable=False, **seen)
    one = Recorded(
        at_s=0.0,
        device=f"{slowdown:g} times slower",
        observation=replace(observation, model=MANIFEST.model, version=MANIFEST.version),
        speeds=speeds,
        reason="policy",
        digest="",
        ended=ended_of(1, Outcome(request_id=1, status="ok", latency_s=0.004, deadline_s=0.5)),
        cost=0.0,
    )
    return [replace(one, at_s=float(at_s)) for at_s in times_s]


def measured(requests: list[Recorded]) -> Pair:
    return as_measured(REFERENCE, generalist_for(REFERENCE).manifest, requests)


def test_the_pair_has_the_machines_links_pictures_and_load_that_were_seen() -> None:
    scenario, profile = measured(requests_at(STEADY_S, uplink__rate_bytes_per_s=2e5, uplink__delay_s=0.04, file_bytes=300_000))
    hardware = hardware_of(scenario, profile)
    assert [hardware.machines[tier].full_model_s for tier in ("device", "edge")] == pytest.approx([20 * 0.031, 0.5 * 0.031])
    cores = profile.cores(scenario.topology, "edge")
    assert (cores.number, cores.speedup) == pytest.approx((4, (2 + 31) / (2 + 15.5))), "2 ms of decoding gain nothing from threads"
    link = hardware.links["uplink"]
    assert (link.rate_bytes_per_s, link.delay_s, link.emulated) == (pytest.approx(2e5), 0.04, False)
    assert (profile.input_bytes, profile.has_cloud) == (300_000, False)
    load = scenario.workload
    assert (load.rate_per_s, load.burst_rate_per_s, load.deadline_s) == pytest.approx((5.0, 5.0, 0.5))


def test_bursts_are_found_and_a_long_pause_does_not_hide_the_load() -> None:
    true = WorkloadConfig(num_requests=4000, rate_per_s=2.0, burst_rate_per_s=30.0, calm_s=20.0, burst_s=5.0)
    at_s = draw_requests(true, 1, 1).arrival_s
    load = measured(requests_at(np.where(np.arange(4000) < 2000, at_s, at_s + 36_000))).scenario.workload
    assert mean_rate_per_s(load) == pytest.approx(4000 / at_s[-1], rel=0.25)
    assert (load.rate_per_s, load.burst_rate_per_s, load.burst_s) == pytest.approx((2.0, 30.0, 5.0), rel=0.4)


@pytest.mark.slow
def test_the_simulated_device_reaches_its_edge_and_no_cloud() -> None:
    sim = VectorSim(*measured(requests_at(STEADY_S)), 2, pool_size=1)
    sim.reset(range(2))
    seen = [sim.step(np.zeros(2, np.int64)).raw for _ in range(20)]
    assert {(raw.edge_reachable.min(), raw.cloud_reachable.max()) for raw in seen} == {(1.0, 0.0)}


def test_others_take_their_share_of_all_cores_of_the_edge() -> None:
    """Two of four cores, each of which needs 31 ms for a request."""
    scenario, _ = measured(requests_at(STEADY_S, neighbours_load=0.5, tensor_bytes=1000))
    assert mean_rate_per_s(scenario.background) == pytest.approx(2 / 0.031)


def test_the_device_with_the_median_speed_counts_however_much_another_reports() -> None:
    devices = [requests_at(np.arange(5000) / 100, 900.0), requests_at(STEADY_S, 2.0), requests_at(STEADY_S, 3.0)]
    assert typical_device(devices, MANIFEST.version)[0].device == "3 times slower"


@pytest.mark.parametrize(
    ("devices", "version", "text"),
    [
        ([], MANIFEST.version, "too little: 0 requests"),
        ([requests_at(range(99))], MANIFEST.version, "too little: 99 requests"),
        ([requests_at(STEADY_S)], "newer", "0 requests of one device to version newer"),
        ([requests_at(STEADY_S, has_edge=False)], MANIFEST.version, "while it reached a server"),
    ],
)
def test_it_says_what_it_has_seen_too_little_of(devices: list[list[Recorded]], version: str, text: str) -> None:
    with pytest.raises(TooFewRequests, match=text):
        typical_device(devices, version)
