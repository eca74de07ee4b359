"""Tests of borrowing, on the simulated cameras of the benchmark of neighbours."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.serving.neighbours.__main__ import main
from benchmarks.serving.neighbours.cameras import Cameras, LanPhysics, play, start_nodes
from benchmarks.serving.outages.nodes import OutageNodes
from benchmarks.serving.sites.physics import START_S
from benchmarks.tables import read_table
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.messages import Outcome
from drlctl.runtime.messages.goals import DeviceGoals

pytestmark = pytest.mark.slow

THREE = Cameras(1.0, ladder="student", num_devices=3, duration_s=3.0)


def play_one_busy(
    cameras: Cameras = THREE, prepare: Callable[[OutageNodes], object] = lambda _: None
) -> list[Outcome]:
    """The outcomes after the warm-up, if only the first camera sends frames."""
    physics = LanPhysics(cameras, seed=0)
    physics.requests = [each for each in physics.requests if each.device == 0]
    nodes = start_nodes(physics, shares=True)
    prepare(nodes)
    physics.run(nodes.submit)
    outcomes = [each for each in nodes.outcomes if physics.requests[each.request_id].at_s >= 0]
    assert [each.status for each in outcomes] == ["ok"] * round(cameras.rate_per_s * 3)
    return outcomes


def list_lenders(outcomes: list[Outcome]) -> set[str]:
    return {each.route for each in outcomes if each.is_on_neighbour}


def get_node(nodes: OutageNodes, index: int) -> NodeMachine:
    return nodes.hosts[f"device-{index}"].machine.node


@pytest.mark.parametrize("uplink_mbit", [0.0, 0.1])
def test_a_busy_camera_without_a_usable_server_keeps_its_best_variant(uplink_mbit: float) -> None:
    outcomes = play_one_busy(THREE._replace(uplink_mbit=uplink_mbit))
    assert {each.losses for each in outcomes} == {"int8"}
    assert 0.3 < sum(each.is_on_neighbour for each in outcomes) / len(outcomes) < 0.7


@pytest.mark.parametrize(
    "cameras", [THREE._replace(uplink_mbit=50.0), THREE._replace(rate_per_s=2.0)]
)
def test_no_input_goes_to_a_neighbour_while_the_server_or_the_device_suffices(
    cameras: Cameras,
) -> None:
    assert not list_lenders(play_one_busy(cameras))


def test_the_privacy_limit_keeps_inputs_from_neighbours() -> None:
    def limit_privacy(nodes: OutageNodes) -> None:
        device = get_node(nodes, 0)
        device.limits = replace(device.limits, max_similarity=0.3)

    assert not any(each.link_bytes[0] for each in play_one_busy(prepare=limit_privacy))


def test_borrowing_keeps_to_the_traffic_budget() -> None:
    def count_sent_bytes(traffic_bytes: float) -> int:
        def limit_traffic(nodes: OutageNodes) -> None:
            device = get_node(nodes, 0)
            goals = DeviceGoals(degrade=True, traffic_bytes=traffic_bytes, period_s=3600.0)
            device.limits = replace(device.limits, goals=goals)

        return sum(each.link_bytes[0] for each in play_one_busy(prepare=limit_traffic))

    assert count_sent_bytes(50_000) < 50_000 < count_sent_bytes(1e10)


def test_a_neighbour_with_another_version_gets_nothing() -> None:
    def change_version(nodes: OutageNodes) -> None:
        versions = get_node(nodes, 1).models.versions
        versions.update(dict.fromkeys(versions, "other"))

    assert list_lenders(play_one_busy(prepare=change_version)) == {"device-2"}


def test_a_neighbour_that_falls_silent_costs_no_deadline() -> None:
    def cut_off(nodes: OutageNodes) -> None:
        physics = nodes.physics
        assert isinstance(physics, LanPhysics)
        physics.clock.at(START_S + 0.5, physics.unreachable.add, "device-1")

    assert list_lenders(play_one_busy(prepare=cut_off)[-4:]) == {"device-2"}


def test_sharing_halves_the_failures_of_bursts_without_more_misses() -> None:
    cameras = Cameras(0.3, duration_s=6.0)
    alone, sharing = (play(cameras, seed=0, shares=each).score for each in (False, True))
    assert sharing.failed_percent < alone.failed_percent / 2
    assert sharing.num_missed <= alone.num_missed


@pytest.mark.long
def test_the_command_prints_a_row_for_each_situation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["neighbours", "--first=2", "--count=1", "--seconds=1"])
    main()
    (saved,) = tmp_path.glob("runs/benchmarks/*/neighbours.json")
    assert len(read_table(saved).rows) == 10
