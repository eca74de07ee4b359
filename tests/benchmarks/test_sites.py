"""Tests of the simulated sites, and that drlctl holds on them."""

from __future__ import annotations

import math
import subprocess
import sys
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest

from benchmarks.serving.sites.__main__ import SiteScore
from benchmarks.serving.sites.busy import BUSY_SITES
from benchmarks.serving.sites.generator import (
    BATCHING_GPU,
    FIRST_WITH_OUTAGES,
    NAMED_SITES,
    RECOVERY_S,
    SMALL_GPU,
    draw_site,
)
from benchmarks.serving.sites.nodes import SiteNodes, play_drlctl
from benchmarks.serving.sites.physics import START_S, SitePhysics
from benchmarks.serving.sites.rival import RivalSettings, play_rival, tune_rival
from benchmarks.serving.sites.spec import Disturbance, Hardware, ModelSpec, SiteSpec
from benchmarks.tables import read_table
from drlctl.runtime.messages import ANSWERED

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "expected_percent"),
    [
        ("gpu-1.2x", 100 / 1.2),
        ("full-uplink", 100 * 625_000 / 19_000 / 50),
        pytest.param("full-downlink", 100 * 1_875_000 / 52_600 / 50, marks=pytest.mark.long),
        pytest.param("idle-cores", 100, marks=pytest.mark.long),
        pytest.param("gpu-batches", 100, marks=pytest.mark.long),
    ],
)
def test_the_rival_fills_the_bottleneck(name: str, expected_percent: float) -> None:
    site = NAMED_SITES[name]
    physics = play_rival(site, tune_rival(site, seed=0), seed=1)
    assert physics.compute_on_time_percent() == pytest.approx(expected_percent, abs=2)


def test_the_latency_of_an_idle_site_by_hand() -> None:
    """1.52 ms up, 0.37 down, 4 for the round trip, 1 for handling, 1 to decode, 10 to compute."""
    site = SiteSpec((1,), 0.1, SMALL_GPU._replace(noise=0), num_cameras=1)
    assert play_rival(site, RivalSettings("edge"), seed=0).latencies_s[0] == pytest.approx(
        0.01788752
    )


def test_generated_sites_repeat_and_differ() -> None:
    sites = [draw_site(seed) for seed in range(50)]
    assert sites[7] == draw_site(7)
    site = draw_site(95080)  # tests and results name sites by their numbers
    assert (site.request_bytes, round(site.slo_s, 3), site.num_cameras) == (20_559, 0.196, 4)
    assert {site.edge.provider for site in sites} == {"cpu", "cuda", "backend"}


def test_some_generated_sites_have_an_outage_in_which_nothing_reaches_the_edge() -> None:
    sites = [draw_site(FIRST_WITH_OUTAGES + index) for index in range(40)]
    dips = [each for each in sites if each.disturbance and each.disturbance.kind == "uplink dip"]
    site = next(each for each in dips if each.disturbance.factor == 0)
    outage = site.disturbance
    physics = play_rival(site, RivalSettings("edge"), seed=1)
    ends_s = [
        request.at_s + latency_s
        for request, latency_s in zip(physics.requests, physics.latencies_s, strict=True)
        if outage.start_s < request.at_s
    ]
    assert outage.end_s < min(ends_s) < math.inf


@pytest.mark.long
def test_drlctl_is_close_to_the_rival_on_the_named_sites(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "benchmarks.serving.sites", *NAMED_SITES]
    subprocess.run(command, cwd=tmp_path, check=True)
    (path,) = tmp_path.rglob("sites-each.json")
    scores = [SiteScore(*row) for row in read_table(path).rows]
    assert len(scores) == len(NAMED_SITES)
    for score in scores:
        assert min(score.hard, score.soft) >= score.rival - 5, score
        assert score.soft >= score.hard - 3, score


@pytest.mark.slow
def test_the_busy_site_keeps_up_in_overload_only_if_it_may_degrade() -> None:
    exact, degraded = (
        play_drlctl(BUSY_SITES[name]._replace(duration_s=8), seed=1).compute_on_time_percent()
        for name in ("busy-over", "busy-over-degrade")
    )
    assert 70 < exact < 92 < 98 < degraded


@pytest.mark.long
@pytest.mark.parametrize("is_hard", [True, False])
def test_a_light_device_is_served_beside_a_busy_one(*, is_hard: bool) -> None:
    edge = SMALL_GPU._replace(slowdown=1.0)
    site = SiteSpec((50, 3), 0.3, edge, num_cameras=0, has_hard_deadlines=is_hard, duration_s=12)
    runs = [play_drlctl(site, seed) for seed in (1, 2, 3)]  # one has only about 36 light requests
    assert fmean(physics.compute_on_time_percent(device=1) for physics in runs) >= 95
    assert 20 < fmean(physics.compute_on_time_percent(device=0) for physics in runs) < 35


@pytest.mark.parametrize(
    "disturbance",
    [
        Disturbance("burst", 0, 2, 5),
        Disturbance("stall", 0, 2),
        Disturbance("uplink dip", 0, 2, 0.02),
        Disturbance("downlink dip", 0, 2, 0.02),
    ],
    ids=lambda each: each.kind,
)
def test_a_site_recovers_and_then_serves_its_late_work(disturbance: Disturbance) -> None:
    site = SiteSpec(
        rates_per_s=(20,),
        slo_s=0.25,
        edge=SMALL_GPU._replace(slowdown=0.4),
        models=(ModelSpec(0.06, 50_000),),
        uplink_mbit=10,
        downlink_mbit=30,
        disturbance=disturbance,
        duration_s=10,
    )
    physics = play_drlctl(site, seed=1)
    assert physics.compute_on_time_percent() < 90
    assert physics.compute_on_time_percent(disturbance.end_s + RECOVERY_S) == 100
    physics.run_until(25)
    assert max(physics.latencies_s) < math.inf


@pytest.mark.long
def test_the_backlog_that_a_server_reports_after_a_stall_is_soon_tested_again() -> None:
    """The edge's first report has a backlog of 1.1 s, and the next heartbeat is a second away."""
    site = draw_site(130039)
    assert site.disturbance is not None
    physics = play_drlctl(site, seed=1)
    back_at_s = site.disturbance.end_s
    latencies_s = [
        each
        for request, each in zip(physics.requests, physics.latencies_s, strict=True)
        if 0.3 < request.at_s - back_at_s < 0.8
    ]
    assert fmean(each <= site.slo_s for each in latencies_s) >= 0.4


@pytest.mark.long
def test_an_overloaded_server_leaves_time_for_the_clients_of_a_fleet() -> None:
    """The server computes 100 of 130 requests a second. Clients see a response 10 ms later."""
    site = SiteSpec((16.25,) * 8, 0.15, SMALL_GPU, client_delay_s=0.01, num_cameras=0, duration_s=6)
    physics = play_drlctl(site._replace(has_hard_deadlines=True), seed=1)
    assert physics.compute_on_time_percent() >= 100 / 1.3 - 3


def test_late_responses_do_not_keep_a_downlink_full() -> None:
    """A response takes 72 ms, so the link carries 70 % of them, and only two fit in the SLO."""
    physics = play_drlctl(draw_site(95061)._replace(duration_s=8, disturbance=None), seed=2)
    assert physics.compute_on_time_percent() >= 55


@pytest.mark.long
def test_a_fleet_does_not_fill_its_shared_link_during_a_dip() -> None:
    """Each upload takes 15 ms. If each of 24 devices has added one, they are gone after 0.4 s."""
    dip = Disturbance("uplink dip", 1, 3, 0.02)
    site = SiteSpec(
        rates_per_s=(2,) * 24,
        slo_s=0.25,
        edge=SMALL_GPU,
        request_bytes=50_000,
        uplink_mbit=27,
        shares_link=True,
        num_cameras=0,
        disturbance=dip,
        has_hard_deadlines=True,
        duration_s=5,
    )
    on_time_percents = [
        play_drlctl(site, seed).compute_on_time_percent(dip.end_s + 1) for seed in (1, 2, 3)
    ]
    assert sum(on_time_percents) / 3 >= 75


@pytest.mark.parametrize(("rate_per_s", "usual_variant"), [(1, "fp32"), (3, "int8")])
def test_a_fleet_degrades_only_in_overload(rate_per_s: float, usual_variant: str) -> None:
    edge = SMALL_GPU._replace(slowdown=1.0)
    site = SiteSpec((rate_per_s,) * 8, 0.3, edge, device=Hardware(30), degrades=True)
    physics = SitePhysics(site, seed=1)
    nodes = SiteNodes(physics)
    physics.run(nodes.submit)

    variants = [each.decision.variant for each in nodes.outcomes if each.decision]
    assert variants.count(usual_variant) > len(variants) / 2
    assert physics.compute_on_time_percent() >= 95


@pytest.mark.long
def test_a_device_offloads_what_would_take_the_threads_of_a_running_job() -> None:
    """The device meets the SLO with all four cores, but not if two requests share them."""
    device = Hardware(3.7, cores=4, thread_exponent=0.8, memory_contention=0.25)
    site = SiteSpec(
        rates_per_s=(4,) * 24,
        slo_s=0.12,
        edge=BATCHING_GPU._replace(slowdown=0.23),
        device=device,
        models=(ModelSpec(0.006), ModelSpec(0.06)),
        request_bytes=50_000,
        uplink_mbit=22,
        round_trip_s=0.018,
        num_cameras=0,
        duration_s=3,
    )
    assert play_drlctl(site, seed=1).compute_on_time_percent() >= 99


@pytest.mark.parametrize(
    ("edge", "uplink_mbit"),
    [(SMALL_GPU._replace(slowdown=0.7), 100), (SMALL_GPU, 3.5)],
    ids=["accelerator", "link"],
)
def test_long_late_work_does_not_starve_on_a_lightly_loaded_site(
    edge: Hardware, uplink_mbit: float
) -> None:
    """A late request needs about 45 ms, which is over a quarter of the other requests' slack."""
    stall = Disturbance("stall", 1, 3)
    site = SiteSpec(
        (2,),
        0.15,
        edge,
        Hardware(1000),
        uplink_mbit=uplink_mbit,
        num_cameras=1,
        disturbance=stall,
        duration_s=25,
    )
    physics = play_drlctl(site, seed=1)
    assert 1 < max(physics.latencies_s) < 15


@pytest.mark.long
@pytest.mark.parametrize(
    ("number", "rival", "max_gap"),
    [
        pytest.param(70021, RivalSettings("edge", 160, 0.4), 2, id="requests wait through a stall"),
        pytest.param(95148, RivalSettings("edge", 3, threads=4), 3, id="jobs need several threads"),
        pytest.param(
            95080, RivalSettings("edge", 160, 0.4), 4, id="bursts on a GPU with spare capacity"
        ),
        pytest.param(
            100002,
            RivalSettings("cloud", 1, max_batch=16),
            10,
            id="a fleet reports over a slow link",
        ),
    ],
)
def test_drlctl_stays_close_to_the_rival_on_hard_sites(
    number: int, rival: RivalSettings, max_gap: float
) -> None:
    site = draw_site(number)
    rival_percent = play_rival(site, rival, seed=1).compute_on_time_percent()
    assert play_drlctl(site, seed=1).compute_on_time_percent() >= rival_percent - max_gap


@pytest.mark.long
def test_the_http_api_has_room_for_a_high_rate_on_a_long_link() -> None:
    """By Little's law, over 200 requests are pending."""
    site = SiteSpec(
        (250,), 2.0, Hardware(0.5, cores=32), Hardware(1000), round_trip_s=0.8, duration_s=2
    )
    assert play_drlctl(site, seed=1).compute_on_time_percent() == 100


@pytest.mark.long
def test_large_responses_return_after_a_dip_although_small_ones_keep_the_route_busy() -> None:
    site = draw_site(100099)
    assert site.disturbance is not None
    from_s = site.disturbance.end_s + RECOVERY_S
    calm = play_drlctl(site._replace(disturbance=None), seed=1)
    assert (
        play_drlctl(site, seed=1).compute_on_time_percent(from_s)
        >= calm.compute_on_time_percent(from_s) - 3
    )


@pytest.mark.long
def test_late_work_of_a_fleet_does_not_take_over_its_shared_uplink() -> None:
    """24 devices send 2.4 times the link's capacity. With hard deadlines, 21 % are on time."""
    site = draw_site(150150)._replace(slo_s=0.3, has_hard_deadlines=False)
    assert play_drlctl(site, seed=1).compute_on_time_percent() > 15


def test_a_fleet_with_an_impossible_slo_still_gets_late_responses() -> None:
    site = draw_site(150150)
    light_rates_per_s = tuple(rate / 4 for rate in site.rates_per_s)
    site = site._replace(rates_per_s=light_rates_per_s, slo_s=0.1, has_hard_deadlines=False)
    physics = SitePhysics(site, seed=1)
    nodes = SiteNodes(physics)
    physics.run(nodes.submit)
    assert physics.compute_on_time_percent() < 5
    assert fmean(outcome.status in ANSWERED for outcome in nodes.outcomes) > 0.95


@pytest.mark.long
def test_refusals_do_not_hide_how_late_an_overloaded_server_is() -> None:
    """About 33 % are on time. If a quick refusal counted like a quick response, 27 % would be."""
    site = draw_site(100175)._replace(has_hard_deadlines=False)
    on_time = [play_drlctl(site, seed=seed).compute_on_time_percent() for seed in (6, 7, 8)]
    assert fmean(on_time) > 30


@pytest.mark.slow
def test_a_simulated_gpu_stalls_unless_its_batches_have_fixed_shapes() -> None:
    site = NAMED_SITES["gpu-batches"]
    padded = RivalSettings("edge", connection_limit=160, max_batch=16)
    assert play_rival(site, padded, seed=1).compute_on_time_percent() > 99
    assert play_rival(site, padded._replace(shapes="any"), seed=1).compute_on_time_percent() < 70


def make_camera(disturbance: Disturbance, **changes: Any) -> SiteSpec:
    """Of its variants, only int8 meets the SLO on the device, where it takes 300 ms."""
    site = SiteSpec(
        rates_per_s=(2.5,),
        slo_s=0.5,
        edge=Hardware(4 / 3, cores=2, noise=0.02),
        device=Hardware(10, noise=0.02),
        uplink_mbit=50,
        round_trip_s=0.02,
        num_cameras=1,
        disturbance=disturbance,
        degrades=True,
        duration_s=disturbance.end_s + 4,
    )
    return site._replace(**changes)


def list_failures_s(site: SiteSpec) -> list[float]:
    """When the requests arrived that were late or degraded."""
    physics = SitePhysics(site, seed=1)
    nodes = SiteNodes(physics)
    physics.run(nodes.submit)
    exact = {each.request_id for each in nodes.outcomes if not each.losses}
    return [
        request.at_s
        for index, request in enumerate(physics.requests)
        if index not in exact or physics.latencies_s[index] > site.slo_s
    ]


@pytest.mark.parametrize(
    ("dip", "changes"),
    [
        (Disturbance("uplink dip", 1, 4, 0.005), {}),
        (Disturbance("uplink dip", 1, 4.3, 0.06), {"request_bytes": 200_000}),
        (Disturbance("downlink dip", 1, 6.2, 0.005), {"models": (ModelSpec(0.06, 50_000),)}),
    ],
    ids=["uplink", "large requests", "downlink"],
)
def test_responses_are_exact_a_second_after_a_link_has_recovered(
    dip: Disturbance, changes: dict[str, Any]
) -> None:
    assert dip.start_s < max(list_failures_s(make_camera(dip, **changes))) <= dip.end_s + 1


def test_no_audit_makes_a_request_late_in_an_outage() -> None:
    site = make_camera(Disturbance("uplink dip", 1, 70, 0.0), duration_s=60)
    assert play_drlctl(site, seed=1).compute_on_time_percent(from_s=4) == 100


def test_reports_leave_a_slow_link_to_small_requests() -> None:
    """A whole report would occupy the link for longer than the SLO, every two seconds."""
    edge = Hardware(0.2, cores=2)
    site = SiteSpec((10,), 0.15, edge, request_bytes=2000, uplink_mbit=1, num_cameras=1)
    assert play_drlctl(site, seed=1).compute_on_time_percent() == 100


def test_small_requests_on_a_busy_link_get_a_wrong_rate_corrected() -> None:
    """One slow probe has set the rate to a hundredth, and no request is as large as a probe."""
    site = SiteSpec((75,), 0.4, SMALL_GPU, Hardware(1000), request_bytes=3000, duration_s=1.5)
    physics = SitePhysics(site, seed=1)
    nodes = SiteNodes(physics)
    link = nodes.hosts["device-0"].machine.node.peers.up.estimate

    def mislead() -> None:
        link.rate_bytes_per_s = 125_000
        link.filter.s_per_byte = 1 / link.rate_bytes_per_s
        link.measured_at_s = link.large_at_s = physics.clock.now_s

    physics.clock.at(START_S + 1, mislead)
    physics.run(nodes.submit)
    assert link.rate_bytes_per_s > 10 * 125_000
