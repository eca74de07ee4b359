"""Tests of the benchmark of outages, and of the safety net in it. Their data are made up."""

from __future__ import annotations

import gzip
import json
import os
import subprocess
import sys
from itertools import accumulate
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.serving.outages.clairvoyant import plan_clairvoyantly
from benchmarks.serving.outages.ladder import Ladder, Option
from benchmarks.serving.outages.nodes import OutageNodes, play_drlctl
from benchmarks.serving.outages.physics import OutagePhysics
from benchmarks.serving.outages.rivals import Fallback, list_fallbacks, play_fallback
from benchmarks.serving.outages.situations import MODEL, Situation
from benchmarks.serving.sites.nodes import play_drlctl as play_site
from benchmarks.serving.sites.physics import START_S
from benchmarks.serving.sites.spec import Disturbance, Hardware, PlannedRequest, SiteSpec
from benchmarks.tables import read_table
from drlctl.runtime.messages.goals import DeviceGoals

pytestmark = pytest.mark.slow

LADDER = Ladder(
    variants=(Option("int8", 0.5, 0.95), Option("student", 0.1, 0.5)),
    codecs=(Option("jpeg75", 0.02, 0.8, (6000,)),),
    file_bytes=(18_000,),
)
GOOD, WEAK, DOWN = 6e6, 45e3, 0.0


def make_camera(*phases_bytes_per_s: float) -> Situation:
    """Five frames a second with an SLO of 500 ms. Each phase of the uplink lasts 2 s."""
    site = SiteSpec(
        rates_per_s=(5.0,),
        slo_s=0.5,
        edge=Hardware(0.05 / MODEL.reference_s, cores=2, noise=0.0),
        device=Hardware(0.6 / MODEL.reference_s, noise=0.0),
        models=(MODEL,),
        round_trip_s=0.02,
        num_cameras=1,
        degrades=True,
        duration_s=2.0 * len(phases_bytes_per_s),
    )
    return Situation(site, LADDER, tuple(rate for rate in phases_bytes_per_s for _ in range(20)))


def test_an_upload_waits_out_an_outage() -> None:
    """Of 9550 bytes on the wire, 4500 leave before the outage, and the rest after it."""
    uplink = OutagePhysics(make_camera(WEAK, DOWN, WEAK), seed=0).uplink
    sent_at_s = uplink.find_sent_at_s(START_S + 1.9, num_bytes=9000) - START_S
    assert sent_at_s == pytest.approx(4 + 5050 / WEAK, abs=1e-3)


def test_only_a_patient_fallback_waits_for_the_exact_prediction() -> None:
    camera = make_camera(120e3, 120e3)
    hasty = Fallback("student", timeout_share=0.1)
    patient = hasty._replace(is_patient=True)
    assert play_fallback(camera, hasty, seed=0).score().failed_percent == 50
    assert play_fallback(camera, patient, seed=0).score().failed_percent == 0


def test_the_clairvoyant_plan_takes_turns_between_variants_in_an_outage() -> None:
    """Two requests come in 400 ms, and `int8` with the student take 385 ms."""
    good, down = (OutagePhysics(make_camera(*[rate] * 5), seed=0) for rate in (GOOD, 100.0))
    assert plan_clairvoyantly(good).failed_percent == 0
    assert plan_clairvoyantly(down).num_missed == 0
    assert plan_clairvoyantly(down).failed_percent == pytest.approx((5 + 50) / 2, abs=3)


def play_within(situation: Situation, **changes: object) -> tuple[OutagePhysics, OutageNodes]:
    """Run drlctl with these changes to the owner's limits."""
    physics = OutagePhysics(situation, seed=1)
    nodes = OutageNodes(physics)
    device = nodes.hosts[physics.device].machine.node
    device.limits = replace(device.limits, **changes)
    physics.run(nodes.submit)
    return physics, nodes


@pytest.mark.parametrize("is_hard", [False, True])
def test_no_frame_is_missed_and_few_are_degraded(*, is_hard: bool) -> None:
    camera = make_camera(GOOD, WEAK, GOOD, DOWN, GOOD)
    camera = camera._replace(site=camera.site._replace(has_hard_deadlines=is_hard))
    own = play_drlctl(camera, seed=1).score()
    rivals = [play_fallback(camera, each, seed=1).score() for each in list_fallbacks(LADDER)]
    assert own.num_missed == 0
    assert own.failed_percent < min(each.failed_percent for each in rivals if not each.num_missed)


def play_burst(camera: Situation, times_s: list[float]) -> list[str]:
    """What has answered each request of a burst, which follows a request every second."""
    physics = OutagePhysics(camera, seed=1)
    arrivals_s = [*range(3), *(3 + each for each in times_s)]
    physics.requests = [PlannedRequest(at_s, 0, MODEL) for at_s in arrivals_s]
    nodes = OutageNodes(physics)
    physics.run(nodes.submit)
    losses = {each.request_id: each.losses for each in nodes.outcomes if each.status == "ok"}
    return [losses.get(index, "missed") for index in range(3, len(arrivals_s))]


def test_a_burst_preempts_a_slow_variant() -> None:
    camera = make_camera(GOOD, DOWN, DOWN)
    assert play_burst(camera, [0.0]) == ["int8"]
    assert play_burst(camera, [0.0, 0.01, 0.02, 0.03, 0.04]) == ["student"] * 5


def test_the_only_backup_goes_to_the_request_without_an_offload() -> None:
    """Within the SLO, the link carries one file, and the device computes one student."""
    camera = make_camera(70e3, 70e3)
    slow = Hardware(2.5 / MODEL.reference_s, noise=0.0)
    camera = camera._replace(
        site=camera.site._replace(device=slow), ladder=LADDER._replace(codecs=())
    )
    assert play_burst(camera, [0.0, 0.0]) == ["", "student"]


def test_a_good_link_needs_no_backup() -> None:
    _, nodes = play_within(make_camera(GOOD, GOOD))
    assert {(each.losses, each.decided_by) for each in nodes.outcomes} == {("", "policy")}
    assert nodes.hosts["device-0"]._worked_at_s < START_S


@pytest.mark.parametrize(
    "changes",
    [
        {"goals": DeviceGoals(degrade=True, traffic_bytes=1e9, period_s=3600.0)},
        {"goals": DeviceGoals(degrade=True, energy_joules=1e6, period_s=3600.0)},
        {"goals": DeviceGoals(degrade=True, max_degraded=0.5)},
        {"max_similarity": 0.0},
    ],
    ids=["traffic", "energy", "cap", "privacy"],
)
def test_the_net_holds_within_the_owners_limits(changes: dict[str, object]) -> None:
    physics, nodes = play_within(make_camera(GOOD, DOWN, GOOD), **changes)
    assert physics.score().num_missed == 0
    has_sent = any(each.link_bytes[0] for each in nodes.outcomes)
    assert has_sent == ("max_similarity" not in changes)


def test_a_cap_comes_before_the_net() -> None:
    goals = DeviceGoals(degrade=True, max_degraded=0.1)
    _, nodes = play_within(make_camera(GOOD, DOWN, DOWN, GOOD), goals=goals)
    degraded = list(accumulate(bool(each.losses) for each in nodes.outcomes))
    assert degraded[-1] >= 2
    assert all(count <= 0.1 * number for number, count in enumerate(degraded, 1))


def test_a_fleet_on_one_uplink_misses_no_frame() -> None:
    site = SiteSpec(
        rates_per_s=(4.0,) * 4,
        slo_s=0.5,
        edge=Hardware(0.5, cores=2, noise=0.02),
        device=Hardware(5.0, noise=0.02),
        uplink_mbit=20,
        shares_link=True,
        round_trip_s=0.02,
        num_cameras=1,
        disturbance=Disturbance("uplink dip", 1.0, 3.0, 0.01),
        degrades=True,
        duration_s=5.0,
    )
    assert play_site(site, seed=1).compute_on_time_percent() == 100


def test_late_frames_get_the_fastest_variant() -> None:
    """Even the student takes longer than the SLO."""
    camera = make_camera(GOOD, DOWN, DOWN, DOWN)
    camera = camera._replace(site=camera.site._replace(slo_s=0.06, rates_per_s=(2.0,)))
    _, nodes = play_within(camera)
    late = [each.losses for each in nodes.outcomes if each.status == "late" and not each.route]
    assert late
    assert set(late) == {"student"}


@pytest.mark.long
def test_the_command_prints_a_row_for_each_system(tmp_path: Path) -> None:
    trace = {"direction": "up", "tech": "LTE", "t": [0, 10, 20, 40], "mbps": [50, 0.01, 50, 50]}
    (tmp_path / "made-up.jsonl.gz").write_bytes(gzip.compress(json.dumps(trace).encode()))
    columns = {"bytes": "18000", "bytes webp75": "8000", "fp32 cpu_s": "1"}
    for name, time_s in (("int8", "0.5"), ("int8-96", "0.1"), ("webp75", "0.1")):
        columns |= {f"{name} agrees": "0.6", f"{name} cpu_s": time_s}
    text = f"{','.join(columns)}\n{','.join(columns.values())}\n"
    (tmp_path / "images.csv.gz").write_bytes(gzip.compress(text.encode()))

    command = [sys.executable, "-m", "benchmarks.serving.outages", ".", "images.csv.gz"]
    root = Path(__file__).parents[2]
    environment = {**os.environ, "PYTHONPATH": str(root)}
    subprocess.run([*command, "--count", "1"], cwd=tmp_path, env=environment, check=True)
    (saved,) = tmp_path.glob("runs/benchmarks/*/outages.json")
    rows = read_table(saved).rows
    assert [row[0] for row in rows][::4] == ["fallback, tuned once", "drlctl"]
    assert all(isinstance(row[1], float) and 0 <= row[1] < 50 for row in rows)
