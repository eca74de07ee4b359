"""Tests of the recorder."""

from __future__ import annotations

import contextlib
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.workload import mean_rate_per_s
from drlctl.serving.controller.recorder import REQUESTS_NAME, Recorded, Recorder, read_by_device
from drlctl.workflows.profiles.refit import refit
from tests.drlctl.processes import until
from tests.drlctl.serving.world import RATE_BYTES_PER_S, World, make_pair, supervised, true_model


def read_recorded(folder: Path, number: int) -> list[Recorded]:
    """The last requests of all devices."""
    requests = [one for device in read_by_device(folder, "digits-cnn", number) for one in device]
    return sorted(requests, key=lambda one: one.at_s)[-number:]


def last_recorded(folder: Path, world: World, number: int) -> list[Recorded]:
    """The world's last requests, with its virtual times."""
    until(lambda: [each.ended.request_id for each in read_recorded(folder, 1)] == [world.number])
    return [replace(each, at_s=each.ended.request_id / 20) for each in read_recorded(folder, number)]


def record(folder: Path, number: int, **slowdowns: float) -> list[Recorded]:
    with contextlib.closing(Recorder(folder)) as writer:
        world = supervised(recorder=writer)[1]
        world.slowdowns = slowdowns
        world.run(20)
        return last_recorded(folder, world, number)


@pytest.mark.slow
def test_the_recorder_joins_by_id_limits_its_files_and_survives_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drlctl.serving.controller.recorder.MAX_FILE_BYTES", 100_000)
    record(tmp_path, 1)
    (path,) = (tmp_path / REQUESTS_NAME).glob("*/*.jsonl")
    with path.open("ab") as file:
        file.write(b'\xff\n{"at_s": 1')
    assert [(each.observation.request_id, each.ended.request_id) for each in read_recorded(tmp_path, 70)] == [
        (number, number) for number in range(331, 401)
    ]
    assert path.with_suffix(".old").stat().st_size < 110_000


@pytest.mark.slow
def test_a_device_pushes_out_only_its_own_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (one,) = record(tmp_path / "first", 1)
    monkeypatch.setattr("drlctl.serving.controller.recorder.MAX_FILE_BYTES", 10_000)
    monkeypatch.setattr("drlctl.serving.controller.recorder.MAX_RECORDED_DEVICES", 2)
    with contextlib.closing(Recorder(tmp_path)) as writer:
        for number, name in enumerate(["quiet", *["../loud"] * 100, "third", "quiet"]):
            writer.add([replace(one, device=name, at_s=number)])
        until(lambda: [each.at_s for each in read_recorded(tmp_path, 1)] == [102])
    loud, quiet = read_by_device(tmp_path, "digits-cnn", 1000)
    assert [each.at_s for each in quiet] == [0, 102]
    assert (loud[-1].device, loud[-1].at_s) == ("../loud", 100)
    assert len(loud) < 20


@pytest.mark.slow
def test_the_simulator_gets_the_measured_speeds_links_and_load(tmp_path: Path) -> None:
    scenario, profile = refit(make_pair(), record(tmp_path, 300, uplink=10, edge=3, device=0.5))
    fitted = build_cost_model(profile, scenario, true_model().decisions)
    assert fitted.mean("edge_s") == pytest.approx(3 * true_model().mean("edge_s"))
    assert fitted.mean("device_s") == pytest.approx(0.5 * true_model().mean("device_s"))
    assert fitted.link_ranges[0].lowest_bytes_per_s == pytest.approx(RATE_BYTES_PER_S / 10)
    assert mean_rate_per_s(scenario.workload) == pytest.approx(20)


@pytest.mark.slow
@pytest.mark.parametrize("load", [0.0, 0.6])
def test_the_simulated_edge_reports_the_load_that_the_real_one_did(tmp_path: Path, load: float) -> None:
    requests = [replace(each, observation=replace(each.observation, neighbours_load=load)) for each in record(tmp_path, 100, edge=2)]
    sim = VectorSim(*refit(make_pair(), requests), 32, pool_size=1)
    sim.reset(range(32))
    seen = [sim.step(np.zeros(32, np.int64)).raw.neighbours_load for _ in range(sim.num_requests - 1)]
    assert np.mean(seen[10:]) == pytest.approx(load, rel=0.1)


@pytest.mark.slow
def test_a_model_pushes_out_only_its_own_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (one,) = record(tmp_path / "first", 1)
    rare = replace(one, observation=replace(one.observation, model="../rare"))
    monkeypatch.setattr("drlctl.serving.controller.recorder.MAX_FILE_BYTES", 10_000)
    with contextlib.closing(Recorder(tmp_path)) as writer:
        writer.add([one, rare])
        for number in range(50):
            writer.add([replace(one, at_s=number)])
        until(lambda: [each.at_s for each in read_recorded(tmp_path, 1)] == [49])
    assert read_by_device(tmp_path, "../rare", 10) == [[rare]]
