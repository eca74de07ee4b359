"""Tests of the recorder."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.controller.recorder import REQUESTS_NAME, Recorded, Recorder, read_by_device
from tests.support.live.processes import until
from tests.support.policies.harness import Harness, supervised


def read_recorded(folder: Path, number: int) -> list[Recorded]:
    """The last requests of all devices."""
    requests = [one for device in read_by_device(folder, "digits-cnn", number) for one in device]
    return sorted(requests, key=lambda one: one.at_s)[-number:]


def last_recorded(folder: Path, harness: Harness, number: int) -> list[Recorded]:
    """The harness's last requests, with its virtual times."""
    until(lambda: [each.ended.request_id for each in read_recorded(folder, 1)] == [harness.number])
    return [
        replace(each, at_s=each.ended.request_id / 20) for each in read_recorded(folder, number)
    ]


def record(folder: Path, number: int, **slowdowns: float) -> list[Recorded]:
    with contextlib.closing(Recorder(folder)) as writer:
        harness = supervised(recorder=writer)[1]
        harness.slowdowns = slowdowns
        harness.run(20)
        return last_recorded(folder, harness, number)


@pytest.mark.slow
def test_the_recorder_joins_by_id_limits_its_files_and_survives_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.controller.recorder.MAX_FILE_BYTES", 100_000)
    record(tmp_path, 1)
    (path,) = (tmp_path / REQUESTS_NAME).glob("*/*.jsonl")
    with path.open("ab") as file:
        file.write(b'\xff\n{"at_s": 1')
    assert [
        (each.observation.request_id, each.ended.request_id) for each in read_recorded(tmp_path, 70)
    ] == [(number, number) for number in range(331, 401)]
    assert path.with_suffix(".old").stat().st_size < 110_000


@pytest.mark.slow
def test_a_device_pushes_out_only_its_own_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (one,) = record(tmp_path / "first", 1)
    monkeypatch.setattr("drlctl.controller.recorder.MAX_FILE_BYTES", 10_000)
    monkeypatch.setattr("drlctl.controller.recorder.MAX_RECORDED_DEVICES", 2)
    with contextlib.closing(Recorder(tmp_path)) as writer:
        for number, name in enumerate(["quiet", *["../loud"] * 100, "third", "quiet"]):
            writer.add([replace(one, device=name, at_s=number)])
        until(lambda: [each.at_s for each in read_recorded(tmp_path, 1)] == [102])

    loud, quiet = read_by_device(tmp_path, "digits-cnn", 1000)
    assert [each.at_s for each in quiet] == [0, 102]
    assert (loud[-1].device, loud[-1].at_s) == ("../loud", 100)
    assert len(loud) < 20


@pytest.mark.slow
def test_a_model_pushes_out_only_its_own_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (one,) = record(tmp_path / "first", 1)
    rare = replace(one, observation=replace(one.observation, model="../rare"))
    monkeypatch.setattr("drlctl.controller.recorder.MAX_FILE_BYTES", 10_000)
    with contextlib.closing(Recorder(tmp_path)) as writer:
        writer.add([one, rare])
        for number in range(50):
            writer.add([replace(one, at_s=number)])
        until(lambda: [each.at_s for each in read_recorded(tmp_path, 1)] == [49])
    assert read_by_device(tmp_path, "../rare", 10) == [[rare]]
