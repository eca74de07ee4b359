"""Tests of the file that names cameras and receivers."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.frontends.cameras.config import CameraConfig, load_cameras
from drlctl.runtime.errors import InvalidConfig
from tests.support.live.cli import invoke_cli

DOOR = 'cameras.door.source = "rtsp://admin:s3cret@door/live"\n'


def test_paths_are_relative_to_the_file(tmp_path: Path) -> None:
    (tmp_path / "a.mp4").touch()
    file = tmp_path / "cameras.toml"
    file.write_text(DOOR + 'cameras.old = {source = "a.mp4", fps = 2}\nreceivers.log = "a.jsonl"')
    config = load_cameras(file)
    assert config.cameras["old"] == CameraConfig(source=str(tmp_path / "a.mp4"), fps=2)
    assert [camera.is_live for camera in config.cameras.values()] == [True, False]
    assert config.files == [tmp_path / "a.jsonl"]


def test_paths_may_begin_with_the_home_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "a.mp4").touch()
    file = tmp_path / "cameras.toml"
    file.write_text('cameras.old.source = "~/a.mp4"\nreceivers.log = "~/a.jsonl"')
    config = load_cameras(file)
    assert config.cameras["old"].source == str(tmp_path / "a.mp4")
    assert config.files == [tmp_path / "a.jsonl"]


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "names no camera"),
        ('camera.door.source = "rtsp://admin:s3cret@door"', "cameras"),
        ('[[cameras]]\nsource = "rtsp://admin:s3cret@door"', "must be a table"),
        ('cameras.door = "rtsp://admin:s3cret@door"', "a table with a source"),
        ('cameras.door.source = ["rtsp://admin:s3cret@door"]', "a table with a source"),
        ('cameras.door.source = "admin:s3cret@door/live"', "must be a URL"),
        ('cameras.door.source = "~s3cret/a.mp4"', "must be a URL"),
        ('cameras."a/b".source = "rtsp://door"', "MQTT topics"),
        (DOOR + "cameras.door.fps = 0", "fps"),
        (DOOR + 'cameras.door.password = "s3cret"', "unknown field `password`"),
        (DOOR + 'receivers.a = "me:s3cret@broker"', "expected a URL"),
        (DOOR + 'receivers.a = "ftp://me:s3cret@host/a.jsonl"', "expected a URL"),
        (DOOR + 'receivers.a = {password = "s3cret"}', "expected a URL"),
        (DOOR + 'receivers.a = "mqtt://me:s3cret/x@broker"', "%2F"),
        (DOOR + 'receivers.a = "mqtt://me:1234/s3cret@broker"', "%2F"),
        (DOOR + 'receivers.a = "https://host/my s3cret"', "%20"),
        (DOOR + 'receivers.a = "mqtt://me:s3cret@broker/a/+"', "begins each topic"),
        (DOOR + 'receivers = {a = "a.jsonl", b = "./a.jsonl"}', "the same"),
    ],
)
def test_an_error_names_the_problem_and_no_password(
    text: str, problem: str, tmp_path: Path
) -> None:
    (tmp_path / "cameras.toml").write_text(text)
    with pytest.raises(InvalidConfig, match=problem) as refused:
        load_cameras(tmp_path / "cameras.toml")
    assert "s3cret" not in str(refused.value).replace(str(tmp_path), "")


@pytest.mark.slow
def test_the_command_takes_no_url_and_shows_no_camera_to_others_without_keys(
    tmp_path: Path,
) -> None:
    pytest.importorskip("av", reason="needs the extra `video`")
    refused = invoke_cli("cameras", "rtsp://admin:s3cret@door/live")
    assert (refused.exit_code, "s3cret" in refused.stderr) == (2, False)

    (tmp_path / "cameras.toml").write_text(DOOR)
    refused = invoke_cli("cameras", tmp_path / "cameras.toml", "--http=0.0.0.0:0")
    assert "a live view for other hosts needs" in refused.stderr
