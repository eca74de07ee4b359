"""Tests of video files and streams as inputs."""

from __future__ import annotations

import contextlib
import json
import socket
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pytest

from drlctl.experiments.studies.video.frames import load_frames
from drlctl.runtime import video
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.video import newest_frames, read_frames, without_password
from tests.drlctl.conftest import RunHere
from tests.drlctl.fronts.pictures import LIMIT_S, tomato

av = pytest.importorskip("av", reason="needs the extra `video`")


def write_video(path: Path, frames: Sequence[np.ndarray]) -> Path:
    """Without loss, and with 10 frames a second."""
    with av.open(str(path), "w") as container:
        track = container.add_stream("ffv1", rate=10)
        track.height, track.width = frames[0].shape[:2]
        track.pix_fmt = "bgr0"
        for pixels in frames:
            container.mux(track.encode(av.VideoFrame.from_ndarray(pixels, "rgb24")))
        container.mux(track.encode())
    return path


@contextlib.contextmanager
def camera(*contents: bytes) -> Iterator[str]:
    """The address of a stream, whose connections get these contents and then end."""

    def serve() -> None:
        for content in contents:
            with server.accept()[0] as connection:
                connection.sendall(content)

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(LIMIT_S)
        thread = threading.Thread(target=serve)
        thread.start()
        yield f"tcp://127.0.0.1:{server.getsockname()[1]}"
        thread.join()


@pytest.mark.timed
def test_each_frame_has_a_line_and_unchanged_ones_are_not_computed(device: str, tmp_path: Path, run_here: RunHere) -> None:
    lefts = [4, 4, 4, 30, 30, 44]
    write_video(tmp_path / "door.mkv", [tomato(left) for left in lefts])
    command = ("infer", "door.mkv", "--address", device, "--deadline", str(LIMIT_S))
    done = run_here(*command, cwd=tmp_path)
    lines = [json.loads(line) for line in done.stdout.splitlines()]
    assert [(line["frame"], line["at_s"], line["objects"][0]["corners"][0]) for line in lines] == [
        (number, pytest.approx(number / 10), left) for number, left in enumerate(lefts)
    ]
    assert [line["computed_on"] for line in lines] == ["device", "", "", "device", "", "device"]
    assert (done.returncode, "6 frames: 3 computed, 3 reused" in done.stderr) == (0, True)
    assert "2 frames: 2 computed" in run_here(*command, "--fresh", "--count", "2", cwd=tmp_path).stderr
    late = run_here("infer", "door.mkv", "--address", device, "--decision", "fp32 x0 d0-e0", cwd=tmp_path)
    assert (late.returncode, [json.loads(line)["status"] for line in late.stdout.splitlines()]) == (1, ["peer_lost"] * 6)


@pytest.mark.slow
def test_a_live_source_drops_old_frames_and_is_opened_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller is busy with one of the first connection's frames until the second has ended."""
    contents = [write_video(tmp_path / f"{left}.mkv", [tomato(left)] * 20).read_bytes() for left in (4, 30)]
    losses = threading.Semaphore(0)
    monkeypatch.setattr(video, "log_state", lambda text, *_: "lost" in text and losses.release())
    with camera(*contents) as address, contextlib.closing(newest_frames(address)) as frames:
        assert next(frames).number < 20
        assert [losses.acquire(timeout=LIMIT_S) for _ in contents] == [True, True]
        newest = next(frames)
    assert newest.number == 39
    np.testing.assert_array_equal(newest.pixels, tomato(30))


def test_a_source_that_cannot_be_read_is_an_error_without_its_password(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        address = f"rtsp://admin:s3c@ret@127.0.0.1:{closed.getsockname()[1]}/door?token=s3c"
    with pytest.raises(InvalidDataset, match=r"cannot read rtsp://127\.0\.0\.1:\d+: ") as refused:
        next(newest_frames(address))
    others = ("http://a/b?user=me@x.org&pwd=s3c", "rtsp://a/user=me&password=s3c", "RTMPS://me:s3c/ret@a/b")
    assert "s3c" not in str(refused.value) + "".join(map(without_password, (address, *others)))
    write_video(tmp_path / "private.mkv", [tomato()])
    (tmp_path / "playlist.mp4").write_text("ffconcat version 1.0\nfile private.mkv\n")
    for name in ("playlist.mp4", "missing.mp4"):
        with pytest.raises(InvalidDataset, match="cannot read"):
            next(read_frames(str(tmp_path / name)))


def test_the_video_study_takes_a_file(tmp_path: Path) -> None:
    frames = [tomato(left) for left in range(20)]
    np.testing.assert_array_equal(load_frames(write_video(tmp_path / "a.mkv", frames), 16), frames)
    assert load_frames(write_video(tmp_path / "b.mkv", [np.zeros((540, 960, 3), np.uint8)] * 16), 16).shape == (16, 256, 480, 3)
    with pytest.raises(InvalidDataset, match="has 3 frames"):
        load_frames(write_video(tmp_path / "c.mkv", frames[:3]), 16)
