"""Passes requests from other threads of a device's process to the device's event loop (runtime/node/process.py).

It replaces a `Multiplexer` (multiplexer.py) for a client in the same process.  That saves two sockets, a thread, and encryption.
"""

from __future__ import annotations

import itertools
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import MalformedMessage, PeerLost
from drlctl.runtime.messages import Outcome, Submit
from drlctl.runtime.transport.codecs.payload import Payload, pack, unpack
from drlctl.runtime.transport.multiplexer import Reply
from drlctl.runtime.transport.session import LATE_S

WATCH_EVERY_S = 0.25
"""Interval between checks for requests that the loop has not ended."""


class LocalLink:
    """Any thread may call `send`.  The loop calls `take_next` for each entry of `inbox` after `wake`, and `deliver` and `close`.

    If the loop hangs, one thread ends all requests that are LATE_S past their timeouts, so a request needs no timer.
    """

    num_breaks = 0
    """Number of connections that have ended.  Always 0; it exists to match Multiplexer."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.peer = secrets.token_bytes(16)
        """This link's id among the loop's peers.  Peers on a socket may choose their own ids, but cannot guess this one."""
        self.inbox: deque[tuple[Submit, Payload, float]] = deque()
        self._wake = wake
        self._ids = itertools.count()
        self._open: dict[int, tuple[Future[Reply], float]] = {}
        """Request id -> its reply, and when it counts as lost."""
        self._has_missed = False
        """Whether the loop has let a request count as lost, and `send` has not found `inbox` empty since."""
        self._closed = threading.Event()

    @property
    def is_connected(self) -> bool:
        """Whether the device still runs."""
        return not self._closed.is_set()

    def send(self, submit: Submit, tensors: Sequence[np.ndarray], began_at_s: float) -> Future[Reply]:
        """Send a request with a new id, and return the future of its reply.  Its deadline counts from `began_at_s`, by `perf_counter`.

        Unlike `Multiplexer.send`, it raises InvalidTensor at once.
        """
        payload = pack(tensors)
        reply: Future[Reply] = Future()
        reply.set_running_or_notify_cancel()
        self._has_missed = self._has_missed and bool(self.inbox)
        if self._has_missed:  # the inbox would grow without end
            reply.set_exception(PeerLost("the device hangs"))
            return reply
        now_s = time.perf_counter()
        submit = replace(submit, request_id=next(self._ids))
        if submit.request_id == 0:  # the first request starts the thread
            threading.Thread(target=self._watch, name="local link", daemon=True).start()
        self._open[submit.request_id] = (reply, max(now_s, began_at_s + submit.timeout_s) + LATE_S)
        self.inbox.append((submit, payload, began_at_s))
        self._wake()
        if self._closed.is_set():  # tested last, because `close` may have run in another thread and missed this request
            self.close()
        return reply

    def take_next(self, at_s: float) -> tuple[Submit, Payload]:
        """The oldest request in `inbox`.  Its time there counts towards its deadline."""
        submit, payload, began_at_s = self.inbox.popleft()
        return replace(submit, waited_s=max(0.0, at_s - began_at_s)), payload

    def deliver(self, outcome: Outcome, outputs: Payload) -> None:
        """End a request, unless it has counted as lost."""
        if (reply := self._take(outcome.request_id)) is None:
            return
        try:
            reply.set_result((outcome, unpack(outputs).tensors))
        except MalformedMessage as exc:
            reply.set_exception(exc)

    def close(self) -> None:
        """End all open and later requests with PeerLost."""
        self._closed.set()
        for request_id in self._open.copy():
            if (reply := self._take(request_id)) is not None:
                reply.set_exception(PeerLost("the device has stopped"))

    def _watch(self) -> None:
        while not self._closed.wait(WATCH_EVERY_S):
            now_s = time.perf_counter()
            for request_id, (_, lost_at_s) in self._open.copy().items():
                if now_s > lost_at_s and (reply := self._take(request_id)) is not None:
                    self._has_missed = True
                    reply.set_exception(PeerLost(f"the device has not answered within {LATE_S:g} s after the timeout"))

    def _take(self, request_id: int) -> Future[Reply] | None:
        """The reply to an open request.  Of several threads, only one gets it."""
        return self._open.pop(request_id, (None,))[0]
