"""Tests of the scenario and the profile that are made of recorded requests."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.device.pretrained import restrict_to_profile
from drlctl.agents.learned.hardware import derive_hardware
from drlctl.controller.recorder import Recorded
from drlctl.envs.cost.ranges import compute_shortest_gap_s
from drlctl.envs.cost.speeds import TierSpeed
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.variation import scale_background
from drlctl.envs.workload import draw_requests
from drlctl.runtime.core.topology import LinkConfig
from drlctl.runtime.messages import RouteView, Speed
from drlctl.runtime.profiling.reference import build_manifest_profile
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S, draw_trace
from drlctl.workflows.environments import make_sim
from drlctl.workflows.site.recorded_scenario import (
    MOST_STAND_INS,
    Timeline,
    count_reported,
    keep_scenario,
    replay_arrivals,
    replay_topology,
    trace_uplink,
)
from drlctl.workflows.site.site_profile import fit_to_requests, trace_speeds
from tests.support.envs.recordings import MANIFEST, requests_at

REFERENCE = build_manifest_profile(MANIFEST)
STEADY_S = np.arange(200) / 5


def measure(
    folder: Path, *recorded: list[Recorded], settings: tuple[str, ...] = ()
) -> ProfiledScenario:
    """The scenario of some devices, of which the first is the usual one."""
    described = restrict_to_profile(load_scenario("local", settings=settings), REFERENCE)
    devices = [Timeline(requests) for requests in recorded]
    topology = replay_topology(described.topology, devices, devices[0], ["big"], folder)
    scenario = replace(
        described, topology=topology, workload=replay_arrivals(described.workload, devices, folder)
    )
    return ProfiledScenario(scenario, fit_to_requests(REFERENCE, described, recorded[0]))


def find_outage_share(link: LinkConfig | None) -> float:
    assert link is not None
    return float(
        np.mean(
            [draw_trace(link.rate, seed, "uplink", "up") == FLOOR_BYTES_PER_S for seed in range(20)]
        )
    )


def draw_gaps_s(profiled: ProfiledScenario, device: int = 0) -> np.ndarray:
    return np.diff(draw_requests(profiled.scenario.workload, 1, 1, device).arrival_s)


def sample_burst(num_omitted: int) -> list[Recorded]:
    """A request a second, and from 9 s on, one late request in each report, every 2 s."""
    burst = [
        replace(one, num_omitted=num_omitted, ended=replace(one.ended, status="late"))
        for one in requests_at(range(11, 31, 2))
    ]
    return [*requests_at(range(10)), *burst]


def test_a_sampled_overload_keeps_its_length_its_rate_and_its_weight(tmp_path: Path) -> None:
    workload = measure(tmp_path, sample_burst(79)).scenario.workload
    times_s = np.loadtxt(workload.arrivals, delimiter=",", skiprows=1)[:, 0]
    assert times_s == pytest.approx([*range(9), *np.linspace(9, 29, 801)])

    timeline = Timeline(sample_burst(79))
    assert sum(one.ended.status == "late" for one in timeline.requests) == 800
    assert count_reported(timeline.requests) == 20
    assert trace_uplink([timeline]).traces[0]["t"][-1] > 20


def test_a_device_cannot_fill_the_memory_with_omitted_requests() -> None:
    timeline = Timeline(sample_burst(2**62))
    assert len(timeline.requests) == len(timeline.gaps_s) + 1 <= 20 + MOST_STAND_INS
    assert count_reported(timeline.requests) == 20


def test_the_scenario_has_the_link_and_the_regular_arrivals_that_were_seen(tmp_path: Path) -> None:
    profiled = measure(
        tmp_path, requests_at(STEADY_S, uplink__rate_bytes_per_s=2e5, uplink__delay_s=0.04)
    )
    link = derive_hardware(*profiled).links["uplink"]
    assert (link.rate_bytes_per_s, link.delay_s, link.emulated) == (pytest.approx(2e5), 0.04, False)
    assert draw_gaps_s(profiled) == pytest.approx(0.2)
    assert profiled.scenario.workload.deadline_s == 0.5


def test_bursts_stay_and_are_no_drift_and_a_night_is_shortened(tmp_path: Path) -> None:
    profiled = measure(tmp_path, requests_at([*np.arange(100) / 50, *np.arange(100) + 36_000]))
    assert set(draw_gaps_s(profiled).round(3)) == {0.02, 1.0, 10.0}
    assert compute_shortest_gap_s(profiled.scenario) <= 0.02


def test_late_reports_and_a_reboot_do_not_change_the_gaps(tmp_path: Path) -> None:
    """The reports of 10 s arrive at once, and the device's clock begins anew at 30 s."""
    requests = [
        replace(
            one,
            at_s=20.0 if 10 < one.at_s < 20 else one.at_s,
            observation=replace(one.observation, at_s=one.at_s % 30),
        )
        for one in requests_at(STEADY_S)
    ]
    assert draw_gaps_s(measure(tmp_path, requests)) == pytest.approx(0.2)


@pytest.mark.parametrize("cause", ["lost", "stalled"])
def test_an_outage_is_in_the_trace(tmp_path: Path, cause: str) -> None:
    during = requests_at(
        STEADY_S[100:150], has_edge=cause != "lost", uplink__overdue_s=0.3 * (cause == "stalled")
    )
    profiled = measure(tmp_path, requests_at(STEADY_S[:100]) + during + requests_at(STEADY_S[150:]))
    assert find_outage_share(profiled.scenario.topology.uplink) == pytest.approx(0.25, abs=0.01)
    assert draw_gaps_s(profiled) == pytest.approx(0.2)


def test_an_outage_lasts_from_the_first_failed_offload_until_waiting_requests_are_decided(
    tmp_path: Path,
) -> None:
    """The link is down from 20.0 to 20.8 s.

    Only one decision sees that, because the next request waits until it is over.
    """
    requests = requests_at(STEADY_S)
    requests[100] = replace(
        requests[100], ended=replace(requests[100].ended, status="deadline", link_bytes=(1000, 0))
    )
    (lost,) = requests_at([20.2], has_edge=False)
    (late,) = requests_at([20.8])
    requests[101:104] = [
        lost,
        replace(
            late, observation=replace(late.observation, deadline_s=late.ended.deadline_s - 0.4)
        ),
    ]
    assert trace_uplink([Timeline(requests)]).outage_share == pytest.approx(
        0.8 / STEADY_S[-1], rel=0.01
    )


def test_each_device_has_its_own_speed_link_and_arrivals(tmp_path: Path) -> None:
    profiled = measure(
        tmp_path, requests_at(STEADY_S, 4.0), requests_at(STEADY_S * 3, 8.0, uplink__delay_s=0.1)
    )
    groups = profiled.scenario.topology.devices.values()
    assert [(group.time_factor, group.uplink and group.uplink.delay_s) for group in groups] == [
        (1.0, 0.01),
        (2.0, 0.1),
    ]
    assert [draw_gaps_s(profiled, device).mean() for device in (0, 1)] == pytest.approx([0.2, 0.6])


def test_each_edge_has_its_own_speed_and_outages_and_the_cloud_is_no_edge(tmp_path: Path) -> None:
    requests = []
    for one in requests_at(STEADY_S):
        seen = one.observation
        near = RouteView(
            name="near",
            edge=seen.nodes[1],
            cloud=seen.nodes[2],
            uplink=seen.links[0],
            wan=seen.links[1],
        )
        far = replace(
            near,
            name="far",
            edge=replace(near.edge, time_factor=3.0, cores=2, reachable=one.at_s < 20),
        )
        requests.append(
            replace(
                one,
                observation=replace(
                    seen, route="near", routes=(near, far, replace(near, name="big"))
                ),
            )
        )

    topology = measure(
        tmp_path, requests, settings=("topology.cloud_uplink.emulated=false",)
    ).scenario.topology
    assert {name: (edge.time_factor, edge.cores) for name, edge in topology.edges.items()} == {
        "near": (1.0, 4),
        "far": (3.0, 2),
    }
    assert topology.edges["near"].uplink is None
    assert find_outage_share(topology.edges["far"].uplink) == pytest.approx(0.5, abs=0.02)
    assert find_outage_share(topology.cloud_uplink) == find_outage_share(topology.uplink) == 0


def test_absurd_reports_still_give_a_scenario(tmp_path: Path) -> None:
    absurd = requests_at([0.0] * 50, 1e5, uplink__rate_bytes_per_s=1e300, uplink__delay_s=1e300)
    assert measure(tmp_path, requests_at(STEADY_S), absurd).scenario.topology.num_devices == 2


@pytest.mark.slow
def test_a_kept_scenario_can_be_moved_and_both_simulators_have_its_outage_and_no_cloud(
    tmp_path: Path,
) -> None:
    requests = requests_at(STEADY_S[:50], 2.0) + requests_at(STEADY_S[50:80], 2.0, has_edge=False)
    profiled = measure(tmp_path, requests)
    sim = VectorSim(*profiled, 1, pool_size=1)
    sim.reset(range(1))
    seen = (sim.step(np.zeros(1, np.int64)).raw for _ in range(70))
    assert {(raw.edge_reachable[0], raw.cloud_reachable[0]) for raw in seen} == {(1, 0), (0, 0)}

    keep_scenario(profiled, tmp_path / "run")
    env = make_sim((tmp_path / "run").rename(tmp_path / "moved") / "scenario.toml")
    env.reset(seed=0)
    views = []
    for _ in range(70):
        env.step(0)
        views.append(env.observed.nodes)
    assert {(edge.reachable, cloud.reachable) for _, edge, cloud in views} == {
        (True, False),
        (False, False),
    }


@pytest.mark.slow
def test_the_simulated_machines_take_as_long_as_the_recorded_inputs_need(tmp_path: Path) -> None:
    typical = requests_at(STEADY_S)
    large = [replace(one, observation=replace(one.observation, input_scale=3.0)) for one in typical]
    typical_s, large_s = (
        measure(tmp_path, requests).profile.machines["device"].full_model_s
        for requests in (typical, large)
    )
    assert large_s == pytest.approx(3 * typical_s)


@pytest.mark.slow
def test_the_simulated_edge_reports_the_load_that_it_was_given(tmp_path: Path) -> None:
    one_core = [
        replace(one, speeds={**one.speeds, "edge": TierSpeed(Speed())})
        for one in requests_at(STEADY_S, tensor_bytes=1000)
    ]
    scenario, profile = measure(tmp_path, one_core)
    sim = VectorSim(
        replace(scenario, background=scale_background(scenario, profile, 0.6)),
        profile,
        8,
        pool_size=1,
    )
    sim.reset(range(8))
    seen = [sim.step(np.zeros(8, np.int64)).raw.neighbours_load for _ in range(100)]
    assert np.mean(seen[10:]) == pytest.approx(0.6, rel=0.1)


@pytest.mark.parametrize("seed", range(5))
def test_devices_keep_the_bursts_that_they_share(tmp_path: Path, seed: int) -> None:
    """The records of the second device reach further back."""
    times_s = np.cumsum(np.random.default_rng(0).choice([0.01, 0.01, 2.0], 2000))
    workload = measure(
        tmp_path, requests_at(times_s[20:]), requests_at(times_s, 10.0)
    ).scenario.workload
    one, other = (draw_requests(workload, seed, 10, device).arrival_s[:20] for device in (0, 1))
    assert one == pytest.approx(other, abs=1e-3)


def test_the_speed_trace_keeps_the_last_measured_time(tmp_path: Path) -> None:
    requests = requests_at(STEADY_S, tensor_bytes=1000)
    scenario, profile = measure(tmp_path, requests)
    local = profile.list_tier_decisions("fp32")[0]
    ended = replace(
        requests[0].ended, decision=local, is_comparable=True, busy_s=(3 * 20 * 0.031, 0.0, 0.0)
    )
    requests[150] = replace(requests[150], ended=ended)
    trace = trace_speeds(profile, scenario, Timeline(requests))
    assert trace.step_s == pytest.approx(0.2)
    np.testing.assert_allclose(trace.time_factors, [(1, 1, 1)] * 150 + [(3, 1, 1)] * 50, rtol=0.01)


@pytest.mark.parametrize(
    ("num_failed", "num_stalled", "is_slow"),
    [(10, 0, True), (10, 1, True), (3, 0, False), (10, 8, False)],
)
def test_offloads_that_keep_failing_on_a_working_link_show_a_slow_server(
    tmp_path: Path, num_failed: int, num_stalled: int, *, is_slow: bool
) -> None:
    requests = requests_at(STEADY_S, tensor_bytes=1000)
    scenario, profile = measure(tmp_path, requests)
    served = replace(requests[0].ended, busy_s=(0.0, 0.02, 0.0), link_bytes=(1000, 0))
    requests = [replace(one, ended=served) for one in requests]
    during = slice(100, 100 + num_failed)
    failing = (
        requests_at(STEADY_S[during], uplink__overdue_s=1.0)[:num_stalled]
        + requests[during][num_stalled:]
    )
    requests[during] = [replace(one, ended=replace(served, status="deadline")) for one in failing]
    edge_s = profile.variants["fp32"].sum_whole_s("edge")
    times_s = (
        edge_s * np.array(trace_speeds(profile, scenario, Timeline(requests)).time_factors)[:, 1]
    )
    np.testing.assert_allclose(times_s[during], 0.5 if is_slow else edge_s, rtol=0.1)
    np.testing.assert_allclose(np.delete(times_s, during), edge_s)
