"""The responses to the frames of a video file, stream or camera, and to a folder's images."""

from __future__ import annotations

import itertools
import queue
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from drlctl.client.client import Client
from drlctl.client.request_inputs import Data
from drlctl.client.responses import RequestFailed
from drlctl.client.submitter import RequestOptions
from drlctl.frontends.frame_window import MAX_FRAMES, FrameWindow
from drlctl.frontends.summary import report_computation, report_findings
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidInput, PeerLost
from drlctl.runtime.media.images import find_all_images
from drlctl.runtime.media.video import VideoFrame, follow_frames
from drlctl.runtime.messages import Outcome


class Answer(NamedTuple):
    """The result for one frame or image."""

    line: dict[str, object]
    outcome: Outcome | None
    """None if the request has failed."""


def answer_frames(
    client: Client, source: str, options: RequestOptions, *, is_live: bool | None = None
) -> Generator[dict[str, object]]:
    """Send the frames through the frame filter, and yield plain values for each, in their order.

    The images of a folder bypass the filter. Only the newest frames of a live source are sent,
    several at once. A frame without a response has a `status` other than ok or late.
    Raises what `read_frames` raises, InvalidInput if the model takes no images, and PeerLost if the
    device is not reached at first.
    """
    manifest = client.describe(options.get("model", ""))
    if Path(source).is_dir():
        for file in find_all_images(Path(source)):
            yield {"file": str(file), **_answer(client, manifest, file, options).line}
        return

    def answer(frame: VideoFrame) -> Answer:
        timed = options | {"stream": "video", "frame_at_s": frame.at_s}
        line, outcome = _answer(client, manifest, frame.pixels, timed)
        about = {"frame": frame.number, "at_s": frame.at_s, "damaged": frame.is_damaged}
        return Answer(about | line, outcome)

    stopping = threading.Event()
    frames = follow_frames(source, is_live=is_live, stopping=stopping)
    first = next(frames)
    if first.is_live:
        yield from _LiveSender(answer, stopping).run(first, frames)
        return

    with closing(frames):
        for frame in itertools.chain([first], frames):
            yield answer(frame).line


class _LiveSender:
    """Sends the newest frame of a live source whenever its window has room.

    Args:
        answer: Sends a frame, and waits for its response.
        stopping: Ends the source's frames. It is set when `run` ends.
    """

    def __init__(self, answer: Callable[[VideoFrame], Answer], stopping: threading.Event) -> None:
        self._answer = answer
        self._stopping = stopping
        self._window = FrameWindow()
        self._num_in_flight = 0
        """The frames that have been sent, and whose lines the caller has not taken."""
        self._changed = threading.Condition()
        self._sent: queue.SimpleQueue[tuple[Future[Answer], int] | Exception] = queue.SimpleQueue()
        """Each frame's answer, with `_num_in_flight` when it was sent."""

    def run(self, first: VideoFrame, rest: Generator[VideoFrame]) -> Iterator[dict[str, object]]:
        """Yield the lines without end. A thread reads `rest`, and closes it."""
        threading.Thread(target=self._send, args=(first, rest), name="frames", daemon=True).start()
        try:
            while not isinstance(sent := self._sent.get(), Exception):
                answering, num_in_flight = sent
                line, outcome = answering.result()
                yield line
                self._make_room(outcome, num_in_flight)
            raise sent
        finally:
            self._stopping.set()
            with self._changed:
                self._changed.notify()

    def _make_room(self, outcome: Outcome | None, num_in_flight: int) -> None:
        with self._changed:
            if outcome is None:
                self._window.shrink()
            else:
                self._window.follow(outcome, num_in_flight)
            self._num_in_flight -= 1
            self._changed.notify()

    def _send(self, first: VideoFrame, rest: Generator[VideoFrame]) -> None:
        try:
            with closing(rest), ThreadPoolExecutor(MAX_FRAMES, "frame") as pool:
                for frame in itertools.chain([first], rest):
                    with self._changed:
                        self._num_in_flight += 1
                        self._sent.put((pool.submit(self._answer, frame), self._num_in_flight))
                        self._changed.wait_for(self._may_go_on)
                    if self._stopping.is_set():
                        return
        except Exception as exc:  # noqa: BLE001  # `run` raises it
            self._sent.put(exc)

    def _may_go_on(self) -> bool:
        return self._num_in_flight < self._window.size or self._stopping.is_set()


def _answer(client: Client, manifest: Manifest, data: Data, options: RequestOptions) -> Answer:
    try:
        response = client.infer(data, **options)
    except InvalidInput as exc:
        if isinstance(data, Path):
            return _fail("bad_input", str(exc))
        raise  # it would be the same for every frame
    except RequestFailed as exc:
        return _fail(exc.response.outcome.status, exc.response.outcome.message)
    except PeerLost as exc:
        return _fail("peer_lost", str(exc))

    line = {**report_findings(response, manifest), **report_computation(response)}
    return Answer(line, response.outcome)


def _fail(status: str, error: str) -> Answer:
    return Answer({"status": status, "error": error}, None)
