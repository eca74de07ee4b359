"""A camera for tests and benchmarks: GStreamer's RTSP server, which plays a file in real time."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import av

SYSTEM_PYTHON = "/usr/bin/python3"
NEEDS = "needs Debian's ffmpeg, python3-gi and gir1.2-gst-rtsp-server-1.0"
_SERVER = Path(__file__).with_name("rtsp_server.py")
_LIKE_A_CAMERA = "-c:v libx264 -preset veryfast -crf 23 -bf 0 -g 30 -pix_fmt yuv420p"


def has_rtsp_server() -> bool:
    """Whether this host has the programs that `rtsp_camera` needs."""
    if not (shutil.which("ffmpeg") and shutil.which(SYSTEM_PYTHON)):
        return False
    probe = "import gi; gi.require_version('GstRtspServer', '1.0')"
    return not subprocess.run(
        [SYSTEM_PYTHON, "-c", probe], capture_output=True, check=False
    ).returncode


@contextlib.contextmanager
def rtsp_camera(
    video: Path,
    *,
    repeats: int = 1,
    host: str = "127.0.0.1",
    port: int = 0,
    only_udp: bool = False,
    login: str = "",
) -> Iterator[str]:
    """The URL of a camera, which loses its power at the end of the block.

    Each connection gets the video from its first frame, `repeats` times without a gap, and then
    ends. H.264 keeps its packets, and other codecs are converted. `login` is USER:PASSWORD.
    """
    with av.open(str(video)) as container:
        is_h264 = container.streams.video[0].codec_context.name == "h264"

    with tempfile.TemporaryDirectory() as folder:
        if not is_h264:
            video = _convert(["-i", video, *_LIKE_A_CAMERA.split()], Path(folder, "coded.mp4"))
        looped = ["-stream_loop", str(repeats - 1), "-i", video, "-c:v", "copy"]
        endless = ["-live", "1"]  # a stream that declares a duration counts as a recording
        played = _convert([*looped, *endless], Path(folder, "played.mkv"))

        transports = "udp" if only_udp else "tcp+udp"
        command = [SYSTEM_PYTHON, "-I", _SERVER, played, host, str(port), transports, login]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
            try:
                user = f"{quote(login, safe=':')}@" if login else ""
                yield f"rtsp://{user}{host}:{int(server.stdout.readline())}/stream"
            finally:
                server.kill()


def _convert(options: list[str | Path], target: Path) -> Path:
    subprocess.run(["ffmpeg", "-nostdin", "-v", "error", *options, "-an", target], check=True)
    return target
