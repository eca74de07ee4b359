"""Clips as an IP camera would deliver them, and a camera that plays one in real time."""

from __future__ import annotations

import itertools
import math
import socket
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import numpy as np

FRAMES_PER_S = 10
NUM_FRAMES = 160
"""The length of all footage. A shorter clip plays forwards and backwards."""
FIRST_SCORED = 10
"""Footage plays in a loop. The frames after that cut do not count, since the clip has no such."""
CAMERA_OPTIONS = {"preset": "veryfast", "tune": "zerolatency", "crf": "23", "g": "20"}
"""x264 without B-frames, and with a key frame at least every 2 s."""


def film(clip: Path, target: Path) -> None:
    """Encode the start of a clip at about its own speed, and at the camera's frame rate."""
    with av.open(clip) as source:
        track = source.streams.video[0]
        stride = max(1, round(float(track.average_rate or 1) / FRAMES_PER_S))
        frames = list(itertools.islice(source.decode(track), 0, stride * NUM_FRAMES, stride))

    there_and_back = itertools.cycle(frames + frames[-2:0:-1])
    with av.open(target, "w") as footage:
        track = footage.add_stream("libx264", FRAMES_PER_S, options=CAMERA_OPTIONS)
        track.codec_context.width = frames[0].width
        track.codec_context.height = frames[0].height
        for number, frame in zip(range(NUM_FRAMES), there_and_back, strict=False):
            footage.mux(track.encode(stamp(frame.reformat(format="yuv420p"), number)))
        footage.mux(track.encode())


def stamp(frame: av.VideoFrame, number: int) -> av.VideoFrame:
    """Give a frame its time, and leave its type to the encoder."""
    frame.pts = number
    frame.time_base = Fraction(1, FRAMES_PER_S)
    frame.pict_type = av.video.frame.PictureType.NONE
    return frame


def read_pixels(footage: Path) -> Iterator[np.ndarray]:
    with av.open(footage) as source:
        for frame in source.decode(video=0):
            yield frame.to_ndarray(format="rgb24", interpolation="BICUBIC")


def list_packet_bytes(footage: Path) -> list[int]:
    with av.open(footage) as source:
        return [packet.size for packet in source.demux(video=0) if packet.size]


def deal_clips[Clip](clips: Sequence[Clip], num_cameras: int) -> list[list[Clip]]:
    """The cameras' clips in each of the fewest runs that play all of them."""
    endless = itertools.cycle(clips)
    num_runs = math.ceil(len(clips) / num_cameras)
    return [list(itertools.islice(endless, num_cameras)) for _ in range(num_runs)]


class Camera:
    """Plays footage in a loop to its first client, as FLV over TCP.

    Unlike MPEG-TS and RTSP in FFmpeg, FLV does not hold a frame back until the next one begins.
    """

    def __init__(self, footage: Path, stopping: threading.Event) -> None:
        self.footage = footage
        self.sent_at_s: list[float] = []
        """For each frame so far, by `time.monotonic`."""
        self._stopping = stopping
        self._server = socket.create_server(("127.0.0.1", 0))
        self.url = f"tcp://127.0.0.1:{self._server.getsockname()[1]}"
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        with self._server, self._server.accept()[0] as connection, av.open(self.footage) as source:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            packets = [packet for packet in source.demux(video=0) if packet.size]
            stream = connection.makefile("wb", buffering=0)
            options = {"flush_packets": "1"}
            with (
                suppress(ConnectionError),  # the client has been stopped
                av.open(stream, "w", "flv", options=options) as output,
            ):
                track = output.add_stream_from_template(source.streams.video[0])
                for packet in self._pace(itertools.cycle(packets)):
                    packet.stream = track
                    output.mux(packet)

    def _pace(self, packets: Iterable[av.Packet[Any]]) -> Iterator[av.Packet[Any]]:
        began_at_s = time.monotonic()
        for number, packet in enumerate(packets):
            if self._stopping.wait(began_at_s + number / FRAMES_PER_S - time.monotonic()):
                return
            timed = av.Packet(bytes(packet))
            timed.pts = timed.dts = number
            timed.time_base = Fraction(1, FRAMES_PER_S)
            timed.is_keyframe = packet.is_keyframe
            self.sent_at_s.append(time.monotonic())
            yield timed
