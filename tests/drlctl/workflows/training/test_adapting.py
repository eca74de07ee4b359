"""Tests of the recorder and the learner."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.learned.bundle import save_bundle
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.workload import mean_rate_per_s
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.messages import StatusQuery
from drlctl.serving.controller.recorder import REQUESTS_NAME, Recorded, Recorder, read_by_device, read_recorded
from drlctl.system.status import status_of
from drlctl.workflows.profiles.refit import refit
from drlctl.workflows.training.adapting import Learner, Schedule
from tests.drlctl.processes import asker, daemon, until
from tests.drlctl.serving.world import RATE_BYTES_PER_S, World, device_on, make_pair, rule_bundle, supervised, true_model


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
    (path,) = (tmp_path / REQUESTS_NAME).glob("*.jsonl")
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
    loud, quiet = read_by_device(tmp_path, 1000)
    assert [each.at_s for each in quiet] == [0, 102]
    assert (loud[-1].device, loud[-1].at_s) == ("../loud", 100)
    assert len(loud) < 20


def test_links_and_pipes_in_the_shared_folder_are_refused(tmp_path: Path) -> None:
    (tmp_path / REQUESTS_NAME).symlink_to(tmp_path / "own.key")
    with pytest.raises(OSError, match="symbolic links"):
        Recorder(tmp_path)
    (tmp_path / REQUESTS_NAME).unlink()
    (tmp_path / REQUESTS_NAME).mkdir()
    os.mkfifo(tmp_path / REQUESTS_NAME / "device.jsonl")
    with pytest.raises(OSError, match="not a regular file"):
        read_recorded(tmp_path, 1)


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
def test_updates_are_due_after_lasting_drift_with_growing_pauses(tmp_path: Path) -> None:
    (one,) = record(tmp_path, 1)

    def due_s(**changes: object) -> list[int]:
        schedule, requests = Schedule(10, every_s=200), [replace(one, at_s=at_s, **changes) for at_s in range(450)]
        return [at_s for at_s in range(450) if schedule.is_due(requests[: at_s + 1][-10:])]

    assert due_s(reason="drift") == [9, 39, 99, 219, 419]
    assert due_s(reason="policy") == [200, 400]
    assert due_s(reason="drift", in_rollout=True) == []


def test_a_learner_needs_the_scenario_of_the_bundle(tmp_path: Path) -> None:
    with pytest.raises(InvalidBundle, match="scenario of its training"):
        Learner(make_pair(), rule_bundle(scenario="other"), tmp_path, None)


@pytest.mark.live
def test_a_daemon_adapts_to_a_link_that_stays_slow(tmp_path: Path) -> None:
    """Drift, recorded requests, training, shadow, trial and swap, with a device that follows the daemon's rollouts."""
    bundle, folder = save_bundle(rule_bundle(), tmp_path / "bundle"), tmp_path / "learning"
    with daemon(tmp_path / "bundle", "--learning", str(folder)) as process, asker(process.address) as device:
        world = device_on(device)
        world.slowdowns = {"uplink": 10}
        world.run(10)
        assert process.metric("drlctl_drifting_devices") == 1
        assert process.metric('drlctl_drift_ratio{part="uplink"}') > 5
        assert process.page("/readyz")[0] == 200
        assert "drift: the uplink takes" in status_of({"controller": device.ask(StatusQuery(request_id=1))}).problems[0]

        (folder / "candidate").mkdir()
        (folder / "candidate" / "manifest.json").write_text(json.dumps(["no bundle"]))
        until(lambda: "refused" in process.status()["rollout"]["news"])

        slow_load = [replace(each, at_s=100 * each.at_s) for each in last_recorded(folder, world, 100)]  # the world has no queues
        _, candidate = Learner(make_pair(), bundle, folder, None, 2048).update(slow_load, lambda *_: None)
        until(lambda: "shadow" in process.status()["rollout"]["news"])
        until(lambda: bool(world.run(5)) and "done" not in process.status()["rollout"]["news"], 60.0)
        assert process.status()["digest"] == candidate.manifest.digest, process.status()["rollout"]["news"]
        assert {each.decided_by for each in world.run(1)} == {"policy"}
        assert (process.metric('drlctl_candidates_total{result="accepted"}'), process.metric("drlctl_drifting_devices")) == (1, 0)
