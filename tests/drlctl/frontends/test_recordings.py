"""Tests that compare the frames of recordings with those of the program ffmpeg, from files and from
web servers.
"""

from __future__ import annotations

import itertools
import re
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.media import video
from drlctl.runtime.media.video import follow_frames, is_video, read_frames

av = pytest.importorskip("av", reason="needs the extra `video`")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("ffmpeg") is None, reason="needs ffmpeg on the PATH"),
]

FFMPEG = ("ffmpeg", "-loglevel", "fatal")
NUM_FRAMES = 30
PATTERN = f"-f lavfi -i testsrc2=160x96:25,gblur=6 -frames:v {NUM_FRAMES} -g 10"
LARGE = "-vf noise=alls=60:allf=t -crf 5"
"""Such a file does not fit into FFmpeg's buffers."""
FRAGMENTS = "-movflags frag_keyframe+empty_moov"
SESSION = "v=0\r\ns=door\r\nm=video 0 RTP/AVP 96\r\na=rtpmap:96 H264/90000\r\n"


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("http_proxy", raising=False)


def run_ffmpeg(line: str) -> bytes:
    return subprocess.check_output([*FFMPEG, *line.split()])


def record(line: str) -> str:
    """Write a test pattern, and return the name of its file, which ends the line."""
    run_ffmpeg(f"{PATTERN} {line}")
    return line.rsplit(maxsplit=1)[-1]


def assert_like_ffmpeg(source: str, file: str, compared: slice = slice(None)) -> None:
    """Versions of FFmpeg round differently."""
    assert is_video(source)
    frames = list(itertools.islice(follow_frames(source), 2 * NUM_FRAMES))
    ours = np.array([frame.pixels for frame in frames], int)
    shown = np.frombuffer(
        run_ffmpeg(
            f"-i {file} -vsync passthrough -vf scale=iw*sar:ih -pix_fmt rgb24 -f rawvideo -"
        ),
        np.uint8,
    )
    assert [frame.number for frame in frames] == list(range(len(frames)))
    assert compared != slice(None) or not any(frame.is_damaged for frame in frames)
    assert np.abs(ours - shown.reshape(ours.shape))[compared].mean(axis=(1, 2, 3)).max() < 2


class Files(SimpleHTTPRequestHandler):
    """Serves files without ranges."""

    def log_message(self, *_: Any) -> None:
        """Print nothing."""

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()


class Chunks(Files):
    """Does not tell the length of a file, as a recorder that makes a clip on demand."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        content = Path(self.path[1:]).read_bytes()
        self.wfile.write(
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n"
            % (len(content), content)
        )


class Halves(Files):
    """Breaks the connection in the middle of a file."""

    def copyfile(self, source: Any, outputfile: Any) -> None:
        content = source.read()
        outputfile.write(content[: len(content) // 2])


class Camera(Files):
    """Plays a test pattern in real time, without end."""

    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")
        line = (
            f"-re -f lavfi -i testsrc2=160x96:25 -g 5 -tune zerolatency {FRAGMENTS} -flush_packets"
            f" 1 -f {self.path[1:]} -"
        )
        subprocess.run([*FFMPEG, *line.split()], stdout=self.connection.fileno(), check=False)


@contextmanager
def serve(handler: type[Files]) -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.daemon_threads = False
        threading.Thread(target=partial(server.serve_forever, 0.01)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.long
@pytest.mark.parametrize(
    "line",
    [
        "-colorspace bt709 a.mp4",
        "-colorspace bt709 -color_range pc a.mp4",
        "-colorspace bt2020nc -color_range pc -pix_fmt yuv420p10le a.mkv",
        "-color_range pc -deadline realtime a.webm",
        "-vf setsar=2 a.mp4",
        "-vf setsar=1/2 a.mts",
        "-aspect 10/3 -c:v ffv1 a.mkv",
        "-vf setpts=N*N -vsync passthrough a.mkv",
        "-c:v mjpeg a.avi",
        "a.264",
        "a.wmv",
    ],
)
def test_a_file_has_the_frames_that_ffmpeg_shows(line: str) -> None:
    file = record(line)
    assert_like_ffmpeg(file, file)


def test_a_cut_between_key_frames_hides_the_frames_before_it() -> None:
    run_ffmpeg(f"-ss 0.2 -i {record('a.mp4')} -c copy cut.mp4")
    assert_like_ffmpeg(Path("cut.mp4").resolve().as_uri(), "cut.mp4")


def test_the_default_track_is_shown() -> None:
    small, large = record("-s 32x32 small.mkv"), record("large.mkv")
    run_ffmpeg(
        f"-i {small} -i {large} -map 0 -map 1 -c copy -disposition:0 0 -disposition:1 default a.mkv"
    )
    assert_like_ffmpeg("a.mkv", "a.mkv")


def test_a_damaged_packet_is_skipped(caplog: pytest.LogCaptureFixture) -> None:
    with av.open(record("-bf 0 a.mp4")) as container, Path("a.mp4").open("r+b") as file:
        file.seek([packet.pos for packet in container.demux()][15])
        file.write(b"\xff" * 4)
    assert_like_ffmpeg("a.mp4", "a.mp4", slice(-10, None))
    assert caplog.text.count("the video is damaged") == 1
    assert [frame.number for frame in read_frames("a.mp4") if frame.is_damaged] == [15, 16, 17, 18]


def test_a_gap_that_the_decoder_conceals_marks_the_frames_until_the_next_key_frame() -> None:
    content = Path(record(f"-c:v libx264 -bf 0 -sc_threshold 0 {LARGE} a.ts")).read_bytes()
    with av.open("a.ts") as container:
        start, stop = [packet.pos for packet in container.demux()][10:12]
    Path("a.ts").write_bytes(content[: start + 5 * 188] + content[stop - 188 :])
    damaged = {frame.number for frame in read_frames("a.ts") if frame.is_damaged}
    # FFmpeg's parser may blame one of the packets before.
    assert set(range(10, 20)) <= damaged <= set(range(8, 20))


@pytest.mark.parametrize(
    "line",
    ["a.264", "-profile:v baseline a.flv", "-pix_fmt yuv444p -x264-params cqm=jvt:slices=2 a.264"],
)
def test_a_lost_frame_marks_those_that_depend_on_it(line: str) -> None:
    """So it is when UDP loses a small frame. FFmpeg reports nothing."""
    file = Path(record(f"-c:v libx264 -bf 0 -sc_threshold 0 {line}"))
    assert not any(frame.is_damaged for frame in read_frames(str(file)))

    with av.open(file) as container:
        start, stop = [packet.pos for packet in container.demux()][13:15]
    file.write_bytes(file.read_bytes()[:start] + file.read_bytes()[stop:])
    damaged = [frame.number for frame in read_frames(str(file)) if frame.is_damaged]
    assert damaged == list(range(13, 19))


def test_a_lost_slice_is_concealed_and_marks_the_frames_that_depend_on_it() -> None:
    """Cameras cut a frame into slices, of which UDP may lose one."""
    file = Path(record("-c:v libx264 -bf 0 -sc_threshold 0 -x264-params slices=2 a.264"))
    whole = list(read_frames(str(file)))
    packet = whole[13].coded.packets[-1]
    file.write_bytes(file.read_bytes().replace(packet, packet[: packet.rindex(b"\0\0\1")]))

    frames = list(read_frames(str(file)))
    assert [frame.number for frame in frames if frame.is_damaged] == list(range(13, 20))
    assert np.abs(frames[13].pixels.astype(int) - whole[13].pixels).mean() < 10


@pytest.mark.parametrize("codec", ["libx264", "mjpeg"])
def test_a_hole_in_a_matroska_file_is_reported(codec: str) -> None:
    with av.open(record(f"-c:v {codec} {LARGE} a.mkv")) as container:
        start, stop = [packet.pos for packet in container.demux()][13:15]
    with Path("a.mkv").open("r+b") as file:
        file.seek(start)
        file.write(bytes(stop - start))
    frames = list(read_frames("a.mkv"))
    assert len(frames) < NUM_FRAMES
    assert any(frame.is_damaged for frame in frames)


@pytest.mark.parametrize("line", ["a.mkv", "a.avi", "-movflags faststart a.mp4"])
def test_a_file_that_was_copied_in_part_is_an_error(line: str) -> None:
    file = Path(record(f"{LARGE} {line}"))
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])
    with pytest.raises(InvalidDataset, match=r"header declares 1\.2 s|cannot read frame"):
        list(read_frames(str(file)))


def test_a_longer_sound_track_and_a_file_from_a_pipe_are_no_damage() -> None:
    run_ffmpeg(f"-i {record('a.mkv')} -f lavfi -i sine=d=5 -c:v copy sound.mkv")
    Path("pipe.avi").write_bytes(run_ffmpeg(f"{PATTERN} -f avi -"))
    for file in ("sound.mkv", "pipe.avi"):
        assert [frame.is_damaged for frame in read_frames(file)] == [False] * NUM_FRAMES


@pytest.mark.parametrize(
    "line", ["-c:v libx264 -bf 3 a.avi", "-bf 2 a.mpg", "-vf setpts=N*N -vsync passthrough a.mkv"]
)
def test_frames_have_the_times_that_ffmpeg_gives_them(line: str) -> None:
    file = record(line)
    table = run_ffmpeg(f"-i {file} -vsync passthrough -f framecrc -").decode().splitlines()
    ticks = np.array([int(row.split(",")[2]) for row in table if not row.startswith("#")])
    times_s = [frame.at_s for frame in read_frames(file)]
    assert times_s == pytest.approx((ticks - ticks[0]) / 25, abs=0.01)


def test_time_goes_on_in_joined_transport_streams() -> None:
    Path("joined.ts").write_bytes(2 * Path(record("a.ts")).read_bytes())
    times_s = [frame.at_s for frame in read_frames("joined.ts")]
    assert times_s == pytest.approx(np.arange(2 * NUM_FRAMES) / 25)


def test_a_camera_without_tcp_is_asked_for_udp() -> None:
    transports = []

    def talk() -> None:
        with server.accept()[0] as connection:
            while request := connection.recv(4096).decode():
                transports.extend(re.findall(r"Transport: ([\w/]+)", request))
                status = "461 Unsupported Transport" if request.startswith("SETUP") else "200 OK"
                body = SESSION if request.startswith("DESCRIBE") else ""
                number = re.findall(r"CSeq: \d+", request)[0]
                head = f"RTSP/1.0 {status}\r\n{number}\r\nContent-Length: {len(body)}"
                connection.sendall(f"{head}\r\n\r\n{body}".encode())

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        pool.submit(talk)
        with pytest.raises(InvalidDataset):
            next(read_frames(f"rtsp://127.0.0.1:{server.getsockname()[1]}/door"))
    assert transports[:2] == ["RTP/AVP/TCP", "RTP/AVP/UDP"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("handler", "line"),
    [
        (Files, "a.mp4"),
        (Files, "a.mkv"),
        (Files, "a.ts"),
        (Files, "-hls_time 0.4 a.m3u8"),
        (Chunks, f"{FRAGMENTS} a.mp4"),
    ],
)
def test_a_recording_on_a_server_is_read_once(
    handler: type[Files], line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(video, "TRIAL_S", 30.0)
    file = record(f"{LARGE} {line}")
    with serve(handler) as address:
        assert_like_ffmpeg(f"{address}/{file}", file)


@pytest.mark.parametrize(
    "line", ["a.mkv", "a.flv", "-r 1 -vf setpts=N/TB -movflags faststart a.mp4"]
)
def test_a_slow_recording_that_states_its_duration_is_not_live(
    line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(video, "TRIAL_S", 0.0)  # so every body without a length is too slow
    file = record(line)
    with serve(Chunks) as address:
        frames = list(itertools.islice(follow_frames(f"{address}/{file}"), 2 * NUM_FRAMES))
    assert [frame.number for frame in frames] == list(range(NUM_FRAMES))


@pytest.mark.parametrize("line", ["-movflags faststart a.mp4", "a.mkv", "a.ts"])
def test_half_of_a_recording_is_an_error(line: str) -> None:
    file = record(f"{LARGE} {line}")
    with serve(Halves) as address, pytest.raises(InvalidDataset, match="cannot read"):
        list(itertools.islice(follow_frames(f"{address}/{file}"), NUM_FRAMES))


@pytest.mark.long
@pytest.mark.parametrize("container", ["mp4", "mpjpeg", "matroska", "flv"])
def test_a_camera_over_http_is_live(container: str) -> None:
    with serve(Camera) as address, closing(follow_frames(f"{address}/{container}")) as frames:
        assert next(frames).is_live


def test_the_user_can_say_what_a_source_is(monkeypatch: pytest.MonkeyPatch) -> None:
    def count(source: str, *, is_live: bool | None, most: int) -> int:
        with closing(follow_frames(source, is_live=is_live)) as frames:
            return len(list(itertools.islice(frames, most)))

    clip, snapshot = record(f"{FRAGMENTS} a.mp4"), record("-frames:v 1 a.jpg")
    monkeypatch.setattr(video, "TRIAL_S", 0.0)  # so every body without a length is too slow
    with serve(Chunks) as slow, serve(Files) as camera:
        assert count(f"{slow}/{clip}", is_live=False, most=2 * NUM_FRAMES) == NUM_FRAMES
        assert [
            count(f"{camera}/{snapshot}", is_live=is_live, most=3) for is_live in (None, True)
        ] == [1, 3]
