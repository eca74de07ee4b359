"""Tests of video files and streams as inputs."""

from __future__ import annotations

import contextlib
import itertools
import json
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image

from drlctl.client.client import Client
from drlctl.experiments.studies.video.frames import encode_frames
from drlctl.frontends.summary import report_findings
from drlctl.frontends.video.pipeline import answer_frames
from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.host.passwords import hide_password
from drlctl.runtime.media.video import follow_frames, read_frames
from tests.support.core.machines import tiny_manifest
from tests.support.live.cli import RunHere
from tests.support.live.http_device import device_config
from tests.support.live.node_thread import serving
from tests.support.models.tomato_images import LIMIT_S, tomato

av = pytest.importorskip("av", reason="needs the extra `video`")


def write_video(
    path: Path,
    frames: Sequence[np.ndarray],
    frames_per_s: Fraction = Fraction(10),
    transfer: int = 2,
) -> Path:
    """Without loss. `transfer`: the characteristics of ITU-T H.273; 2 is unspecified."""
    is_mov = path.suffix == ".mov"
    with av.open(str(path), "w") as container:
        track = container.add_stream("png" if is_mov else "ffv1", rate=frames_per_s)
        track.codec_context.height, track.codec_context.width = frames[0].shape[:2]
        track.codec_context.color_trc = transfer
        track.codec_context.pix_fmt = "rgb24" if is_mov else "bgr0"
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
def test_each_frame_has_a_line_and_unchanged_ones_are_not_computed(
    device: str, tmp_path: Path, run_here: RunHere
) -> None:
    lefts = [4, 4, 4, 30, 30, 44]
    write_video(tmp_path / "door.mkv", [tomato(left) for left in lefts])
    command = ("infer", "door.mkv", "--address", device, "--deadline", f"{LIMIT_S}s")
    done = run_here(*command, cwd=tmp_path)
    lines = [json.loads(line) for line in done.stdout.splitlines()]
    assert [(line["frame"], line["at_s"], line["objects"][0]["corners"][0]) for line in lines] == [
        (number, pytest.approx(number / 10), left) for number, left in enumerate(lefts)
    ]
    assert [line["computed_on"] for line in lines] == ["device", "", "", "device", "", "device"]
    assert (done.returncode, "6 frames: 3 computed, 3 reused" in done.stderr) == (0, True)
    assert (
        "2 frames: 2 computed" in run_here(*command, "--fresh", "--count", "2", cwd=tmp_path).stderr
    )
    late = run_here(
        "infer", "door.mkv", "--address", device, "--decision", "fp32 x0 d0-e0", cwd=tmp_path
    )
    assert (late.returncode, [json.loads(line)["status"] for line in late.stdout.splitlines()]) == (
        1,
        ["peer_lost"] * 6,
    )


@pytest.mark.timed
def test_the_filter_ages_by_the_time_of_the_file(device: str, tmp_path: Path) -> None:
    """The frames are 250 s apart, and the device repeats a response for 600 s.

    The second file has the same client and stream.
    """
    path = write_video(tmp_path / "night.mkv", [tomato()] * 5, Fraction(1, 250))
    with Client(device) as client:
        for _ in range(2):
            answers = answer_frames(client, str(path), {"deadline_s": LIMIT_S})
            lines = [answered.to_line() for answered in answers]
            assert [line["reused"] == "no" for line in lines] == [True, False, False, True, False]


@pytest.mark.parametrize(("transfer", "is_hdr"), [(1, False), (16, True), (18, True)])
def test_an_hdr_video_gets_a_warning(
    tmp_path: Path, transfer: int, *, is_hdr: bool, caplog: pytest.LogCaptureFixture
) -> None:
    list(read_frames(str(write_video(tmp_path / "phone.mkv", [tomato()], transfer=transfer))))
    assert ("is HDR" in caplog.text) == is_hdr


def test_a_colour_space_that_cannot_be_converted_is_an_error_of_the_source(tmp_path: Path) -> None:
    with av.open(str(tmp_path / "odd.mkv"), "w") as container:
        track = container.add_stream("ffv1", rate=10, width=16, height=16)
        frame = av.VideoFrame(16, 16, "yuv420p")
        track.codec_context.colorspace = frame.colorspace = 8  # YCgCo
        container.mux([*track.encode(frame), *track.encode()])
    with pytest.raises(InvalidDataset, match="cannot read"):
        next(read_frames(str(tmp_path / "odd.mkv")))


def test_a_model_without_classes_or_boxes_has_its_outputs_in_the_line() -> None:
    manifest = replace(tiny_manifest(), classes=(), prediction_type="tensors")
    about = {"prediction": None, "confidence": None, "classes": (), "objects": (), "notes": ()}
    response = SimpleNamespace(
        **about, placement=None, items=(), tensors={"depth": np.float32([[1, 2]])}
    )
    assert report_findings(response, manifest)["outputs"] == [
        {"name": "depth", "datatype": "FP32", "shape": (1, 2), "data": [1, 2]}
    ]
    assert "outputs" not in report_findings(response, tiny_manifest())


TURNS = {
    (0, 1, -1, 0): Image.Transpose.ROTATE_270,
    (0, -1, 1, 0): Image.Transpose.ROTATE_90,
    (-1, 0, 0, -1): Image.Transpose.ROTATE_180,
    (-1, 0, 0, 1): Image.Transpose.FLIP_LEFT_RIGHT,
    (1, 0, 0, -1): Image.Transpose.FLIP_TOP_BOTTOM,
    (0, 1, 1, 0): Image.Transpose.TRANSPOSE,
    (0, -1, -1, 0): Image.Transpose.TRANSVERSE,
}
"""a, b, c and d of a track's matrix -> how players show it.

The first is that of a phone that is held upright.
"""


@pytest.mark.parametrize("matrix", TURNS, ids=str)
def test_frames_are_turned_and_mirrored_as_the_file_says(
    matrix: tuple[int, ...], tmp_path: Path
) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (16, 32, 3), np.uint8)
    content = bytearray(write_video(tmp_path / "phone.mov", [pixels] * 2).read_bytes())
    a, b, c, d = (entry << 16 for entry in matrix)
    struct.pack_into(">5i", content, content.rindex(b"tkhd") + 44, a, b, 0, c, d)
    (tmp_path / "phone.mov").write_bytes(content)
    shown = np.asarray(Image.fromarray(pixels).transpose(TURNS[matrix]))
    np.testing.assert_array_equal(
        [frame.pixels for frame in read_frames(str(tmp_path / "phone.mov"))], [shown] * 2
    )


@pytest.mark.slow
def test_a_live_source_is_opened_again(tmp_path: Path) -> None:
    contents = [
        write_video(tmp_path / f"{left}.mkv", [tomato(left)] * 20).read_bytes() for left in (4, 30)
    ]
    with camera(*contents) as address, contextlib.closing(follow_frames(address)) as frames:
        read = list(itertools.islice(frames, 40))

    assert [frame.number for frame in read] == list(range(40))
    np.testing.assert_array_equal(read[-1].pixels, tomato(30))


@pytest.mark.timed
def test_a_site_that_degrades_answers_a_still_scene_with_carried_boxes(
    models: dict[str, Path], tmp_path: Path
) -> None:
    content = write_video(tmp_path / "still.mkv", [tomato()] * 10).read_bytes()
    limits = RequestLimits(deadline_s=LIMIT_S, allowance=Allowance(degrades=True))

    def answer(count: int, **options: bool) -> list[dict[str, object]]:
        with (
            camera(content) as address,
            contextlib.closing(answer_frames(client, address, options)) as answers,
        ):
            return [answered.to_line() for answered in itertools.islice(answers, count)]

    with (
        serving(replace(device_config(models), limits=limits)) as node,
        Client(node.address) as client,
    ):
        first, *others = answer(10)
        (exact,) = answer(1, exact=True)

    assert [line["frame"] for line in others] == list(range(1, 10))
    assert (first["exact"], exact["exact"], "age_s" in first) == (True, True, False)
    carried = others[0]
    assert (carried["status"], carried["exact"]) == ("ok", False)
    assert (carried["reused"], carried["produced_by"]) == ("carried", "carried")
    assert (carried["carried_from"], carried["age_s"]) == (0, carried["at_s"])
    assert carried["objects"] == first["objects"]


@pytest.mark.timed
def test_frames_beyond_the_rate_are_left_out(device: str, tmp_path: Path) -> None:
    path = write_video(tmp_path / "fast.mkv", [tomato()] * 13, Fraction(30))
    with Client(device) as client:
        answers = answer_frames(client, str(path), {"deadline_s": LIMIT_S}, frames_per_s=10)
        assert [frame.number for frame, _ in answers] == [0, 3, 6, 9, 12]


def test_a_source_that_cannot_be_read_is_an_error_without_its_password(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        address = f"rtsp://admin:s3c@ret@127.0.0.1:{closed.getsockname()[1]}/door?token=s3c"
    with pytest.raises(InvalidDataset, match=r"cannot read rtsp://127\.0\.0\.1:\d+: ") as refused:
        next(follow_frames(address))

    others = (
        "http://a/b?user=me@x.org&pwd=s3c",
        "rtsp://a/user=me&password=s3c",
        "RTMPS://me:s3c/ret@a/b",
    )
    assert "s3c" not in str(refused.value) + "".join(map(hide_password, (address, *others)))
    assert hide_password("rtsp://admin:1234#x@camera/live") == "rtsp://..."
    write_video(tmp_path / "private.mkv", [tomato()])
    (tmp_path / "playlist.mp4").write_text("ffconcat version 1.0\nfile private.mkv\n")
    for name in ("playlist.mp4", "missing.mp4"):
        with pytest.raises(InvalidDataset, match="cannot read"):
            next(read_frames(str(tmp_path / name)))


def test_the_video_study_takes_a_file(tmp_path: Path) -> None:
    frames = [tomato(left) for left in range(20)]
    height, width, _ = frames[0].shape
    assert len(encode_frames(str(write_video(tmp_path / "a.mkv", frames)), 16)[width, height]) == 16
    with pytest.raises(InvalidDataset, match="got 3 frames"):
        encode_frames(str(write_video(tmp_path / "c.mkv", frames[:3])), 16)


@pytest.mark.timed
def test_late_frames_are_delivered_and_counted(
    models: dict[str, Path], run_here: RunHere, tmp_path: Path
) -> None:
    file = write_video(tmp_path / "late.mkv", [tomato()] * 2)
    with serving(
        replace(device_config(models), limits=RequestLimits(deadline_s=1e-6, timeout_s=LIMIT_S))
    ) as node:
        done = run_here("infer", str(file), "--address", node.address, cwd=tmp_path)
    assert [
        (line["status"], len(line["objects"])) for line in map(json.loads, done.stdout.splitlines())
    ] == [("late", 1)] * 2
    assert (done.returncode, "0 failed; 2 late" in done.stderr) == (0, True)
