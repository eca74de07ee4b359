"""Plays cameras to a live site, and scores the lines that arrive."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil

from benchmarks.network.namespaces import Network
from benchmarks.serving.cameras.footage import FRAMES_PER_S, NUM_FRAMES, Camera
from benchmarks.serving.cameras.live_site import HOMES, LiveSite
from benchmarks.serving.cameras.recordings import Recording
from benchmarks.serving.cameras.scores import SLO_S, Answer, Scores, combine, score

WARM_UP_FRAMES = 100
"""Played before the scored loop, so that the device has measured its link."""
SAME_PIXELS = 0.5
"""The largest difference between the corners of the same object."""


class Link(NamedTuple):
    """The uplink from a time on, which counts from the first scored frame."""

    mbit: float
    round_trip_s: float = 0.04
    from_s: float = 0.0
    is_cut: bool = False


class Situation(NamedTuple):
    """The site of one device, which reads all cameras."""

    links: tuple[Link, ...]
    options: tuple[str, ...]
    """Of `drlctl init`."""


class Measured(NamedTuple):
    """Of the scored frames of all cameras."""

    scores: Scores
    answered_share: float
    """Those with an answer of their own, even a late one."""
    detected_share: float
    """Those for which a detector has run."""
    same_share: float | None
    """Of the answers that say that they are exact, those with the reference's objects."""
    bytes_ratio: float
    """All bytes that the kernel has sent upstream, over those of the cameras' own packets."""
    device_cpu_s: float
    """For each frame."""


class Line(NamedTuple):
    """A JSON line that has objects."""

    answer: Answer
    is_detected: bool
    is_exact: bool


def measure(
    network: Network, situation: Situation, played: Sequence[Recording], work: Path
) -> Measured:
    """Start a site with a camera for each recording, and score one loop after a warm-up."""
    site = LiveSite(network, work)
    stopping = threading.Event()
    cameras = [Camera(recording.footage, stopping) for recording in played]
    received: list[tuple[float, bytes]] = []
    try:
        with site.run(situation.options):
            _set_link(network, situation.links[0])
            stream = site.read_cameras([each.url for each in cameras])
            threading.Thread(target=_collect, args=(stream, received)).start()
            while min(len(camera.sent_at_s) for camera in cameras) < WARM_UP_FRAMES:
                site.check_running()
                time.sleep(0.02)

            firsts = [len(camera.sent_at_s) for camera in cameras]
            before = np.array([site.read_device_cpu_s(), _count_sent_bytes()])
            _follow_links(network, situation.links)
            cpu_s, sent_bytes = [site.read_device_cpu_s(), _count_sent_bytes()] - before
            time.sleep(5 * SLO_S)
    finally:
        stopping.set()

    spans = [range(first, first + NUM_FRAMES) for first in firsts]
    lines = _parse(received, work / HOMES / "lines.jsonl", len(cameras))
    scores = [
        score([line.answer for line in own], recording.reference, camera.sent_at_s, span)
        for own, recording, camera, span in zip(lines, played, cameras, spans, strict=True)
    ]
    scored = [
        (line, recording.reference.objects[line.answer.frame % NUM_FRAMES])
        for own, recording, span in zip(lines, played, spans, strict=True)
        for line in own
        if line.answer.frame in span
    ]
    are_same = [_are_same(line.answer.objects, own) for line, own in scored if line.is_exact]
    num_frames = NUM_FRAMES * len(cameras)
    return Measured(
        combine(scores),
        answered_share=len(scored) / num_frames,
        detected_share=sum(line.is_detected for line, _ in scored) / num_frames,
        same_share=float(np.mean(are_same)) if are_same else None,
        bytes_ratio=sent_bytes / sum(sum(recording.packet_bytes) for recording in played),
        device_cpu_s=cpu_s / num_frames,
    )


def _set_link(network: Network, link: Link) -> None:
    network.set_link(link.mbit, link.round_trip_s, loss=float(link.is_cut))


def _follow_links(network: Network, links: Sequence[Link]) -> None:
    """Change the link on time, and return after one loop."""
    began_at_s = time.monotonic()
    for link in links[1:]:
        time.sleep(max(0.0, began_at_s + link.from_s - time.monotonic()))
        _set_link(network, link)
    time.sleep(began_at_s + NUM_FRAMES / FRAMES_PER_S - time.monotonic())


def _count_sent_bytes() -> int:
    return psutil.net_io_counters(pernic=True)["far"].bytes_sent


def _collect(stream: Iterable[bytes] | None, received: list[tuple[float, bytes]]) -> None:
    for text in stream or ():
        received.append((time.monotonic(), text))  # noqa: PERF401  # it is read meanwhile


def _parse(
    received: Sequence[tuple[float, bytes]], copy: Path, num_cameras: int
) -> list[list[Line]]:
    """Each camera's lines. `copy` gets all of them, for a look at the last run."""
    copy.write_bytes(b"".join(text for _, text in received))
    lines: list[list[Line]] = [[] for _ in range(num_cameras)]
    for at_s, text in received:
        line = json.loads(text) if text.endswith(b"\n") else {}
        if line.get("status") in ("ok", "late"):
            answer = Answer(line["frame"], at_s, _read_objects(line["objects"]))
            is_detected = line["reused"] == "no"
            own = lines[int(line["camera"])]
            own.append(Line(answer, is_detected, is_detected and line["exact"]))
    return lines


def _read_objects(objects: list[dict[str, Any]]) -> np.ndarray:
    rows = [[*each["corners"], each["number"], each["probability"]] for each in objects]
    return np.array(rows, np.float32).reshape(-1, 6)


def _are_same(found: np.ndarray, expected: np.ndarray) -> bool:
    return found.shape == expected.shape and np.allclose(found, expected, rtol=0, atol=SAME_PIXELS)
