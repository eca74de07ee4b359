"""The socket for Frigate's plugin, and the time limits of its requests.

The plugin has one request under way. It never asks again after a failed first handshake, and it
treats a late reply as no objects. So every request gets a reply on time, also while the device is
away. The protocol cannot report errors, so they are logged, and lost frames are counted.

Frames do not name their model. One from a connection without a handshake gets no reply, which makes
the plugin repeat the handshake. The exception is a server with one model for all frames that
accepts no files: it answers such a frame too.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from typing import NamedTuple

from drlctl.client.client import Client
from drlctl.frontends.frigate.detector import (
    DEADLINE_SHARE,
    LAST_SHARE,
    Detector,
    FrigateConfig,
    Reply,
)
from drlctl.frontends.frigate.protocol import NO_OBJECTS, Header, encode_status, read_message
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.sockets import Context, Poller, Waker

HANDSHAKE_S = 3.0
"""Longest wait in a handshake, for the standby model and the device.

Frigate restarts a detector that has been stuck for 10 s.
"""
FILE_S = 25.0
"""Longest time to load a file of Frigate, which waits for 30 s."""
LONGEST_WAIT_S = 0.5
"""Longest wait for a message. A signal that another thread gets does not end the wait."""
LIVE_S = 5.0
"""Time after which a loop that has not turned counts as hung."""
MAX_OPEN = 32
"""Most requests under way. Frigate has one for each of its detectors."""
MAX_OPEN_BYTES = 2 * MAX_TENSOR_BYTES
"""Most bytes of frames and files in all requests that are under way."""
MAX_PEERS = 256
"""Connections whose models are remembered."""


class _OpenRequest(NamedTuple):
    peer: bytes
    due_at_s: float
    otherwise: bytes
    """The reply if the work fails, or is not done by then."""
    work: Future[Reply]
    num_bytes: int


class FrigateServer:
    """Serves Frigate's plugins. Raises InvalidConfig for an address that cannot be used."""

    def __init__(self, config: FrigateConfig, client: Client) -> None:
        self._timeout_s = config.timeout_s
        self._detector = Detector(config, client)
        self._has_one_model = bool(config.model) and config.received is None
        self._file_names: dict[bytes, str] = {}
        """Connection -> the model file of its handshake, the oldest first."""
        self._open: list[_OpenRequest] = []
        self._is_stopping = False
        self._turned_at_s = time.perf_counter()
        with ExitStack() as stack:
            context = stack.enter_context(Context())
            self._router = stack.enter_context(
                closing(context.open_router(config.listen, max_part_bytes=MAX_TENSOR_BYTES))
            )
            self._waker = stack.enter_context(closing(Waker()))
            self._threads = ThreadPoolExecutor(MAX_OPEN, "frigate")
            stack.callback(self._threads.shutdown, wait=False, cancel_futures=True)
            self._resources = stack.pop_all()
        self.address = self._router.address

    def run(self) -> None:
        """Answer requests until `stop` is called, and then close the socket."""
        poller = Poller([self._router, self._waker])
        with self._detector.watch.running(), self._resources:
            while not self._is_stopping:
                now_s = self._turned_at_s = time.perf_counter()
                poller.wait(
                    min([LONGEST_WAIT_S, *(request.due_at_s - now_s for request in self._open)])
                )
                self._waker.clear()
                self._reply_to_ended()
                if (message := self._router.recv()) is not None:
                    self._begin(*message)

    def stop(self) -> None:
        """End `run`. Any thread may call it."""
        self._is_stopping = True
        self._waker.wake()

    def live(self) -> bool:
        """Whether the loop of `run` turns. Any thread may call it."""
        return time.perf_counter() - self._turned_at_s < LIVE_S

    def ready(self) -> bool:
        """Whether Frigate gets replies, which needs no device."""
        return not self._is_stopping

    def _begin(self, peer: bytes, parts: list[Frame]) -> None:
        now_s = time.perf_counter()
        try:
            header, content = read_message(parts)
        except DrlctlError as exc:
            self._fail(peer, NO_OBJECTS, str(exc))
            return

        if header.model_request:
            self._file_names[peer] = header.model_name
            if len(self._file_names) > MAX_PEERS:
                del self._file_names[next(iter(self._file_names))]
        elif peer not in self._file_names and not self._has_one_model:
            self._detector.watch.count_lost()
            return

        work, limit_s, otherwise = self._plan_work(
            self._file_names.get(peer, ""), header, content, now_s
        )
        if (
            len(self._open) >= MAX_OPEN
            or len(content) + sum(request.num_bytes for request in self._open) > MAX_OPEN_BYTES
        ):
            self._fail(
                peer,
                otherwise,
                f"at most {MAX_OPEN} requests with {MAX_OPEN_BYTES} bytes may be under way",
            )
            return

        self._open.append(
            _OpenRequest(peer, now_s + limit_s, otherwise, self._threads.submit(work), len(content))
        )
        self._open[-1].work.add_done_callback(lambda _: self._waker.wake())

    def _plan_work(
        self, file_name: str, header: Header, content: Frame, now_s: float
    ) -> tuple[Callable[[], Reply], float, bytes]:
        """The function that makes the reply, its time limit, and the reply if it fails.

        The last is also sent if the function is late.
        """
        if header.model_request:
            return (
                lambda: Reply([self._detector.handshake(file_name)]),
                HANDSHAKE_S,
                self._detector.accept_handshake(file_name),
            )
        if header.model_data:
            return (
                lambda: Reply([self._detector.receive(file_name, content)]),
                FILE_S,
                encode_status(model_saved=False, model_loaded=False),
            )

        deadline_at_s = now_s + DEADLINE_SHARE * self._timeout_s
        return (
            partial(self._detector.detect, file_name, header, content, deadline_at_s),
            LAST_SHARE * self._timeout_s,
            NO_OBJECTS,
        )

    def _reply_to_ended(self) -> None:
        now_s = time.perf_counter()
        requests = self._open
        self._open = []
        for request in requests:
            if request.work.done() and request.work.exception() is None:
                self._succeed(request, request.work.result())
            elif request.work.done():
                self._fail(request.peer, request.otherwise, str(request.work.exception()))
            elif now_s >= request.due_at_s:
                request.work.cancel()
                self._fail(request.peer, request.otherwise, "it has timed out")
            else:
                self._open.append(request)

    def _succeed(self, request: _OpenRequest, reply: Reply) -> None:
        """Send the reply. That fails if Frigate has given up, because it then reconnects."""
        if not self._router.send(request.peer, [b"", *reply.parts]):
            self._fail(request.peer, request.otherwise, "Frigate has stopped waiting")
        elif reply.is_local:
            self._detector.watch.count_local()

    def _fail(self, peer: bytes, reply: bytes, reason: str) -> None:
        """Send the reply, and log and count the failure."""
        self._router.send(peer, [b"", reply])
        if reply is NO_OBJECTS:
            self._detector.watch.count_lost()
        log_state("requests of Frigate have failed", {"reason": reason}, "error")
