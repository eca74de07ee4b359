"""The way to a device's loop from other threads of its own process.  It saves two sockets, a thread, and encryption."""

from __future__ import annotations

import itertools
import secrets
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


class LocalLink:
    """Any thread may call `send`.  The loop takes requests from `inbox` when `wake` was called, and calls `deliver` and `close`."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.peer = secrets.token_bytes(16)
        """Its id among the loop's peers.  Those of a socket may choose theirs, but cannot guess it."""
        self.inbox: deque[tuple[Submit, Payload]] = deque()
        self._wake = wake
        self._ids = itertools.count()
        self._replies: dict[int, Future[Reply]] = {}
        self._is_closed = False

    def send(self, submit: Submit, tensors: Sequence[np.ndarray], began_at_s: float) -> Future[Reply]:
        """As `Multiplexer.send`, but InvalidTensor is raised at once."""
        payload = pack(tensors)
        submit = replace(submit, request_id=next(self._ids), waited_s=max(0.0, time.perf_counter() - began_at_s))
        reply: Future[Reply] = Future()
        reply.set_running_or_notify_cancel()
        self._replies[submit.request_id] = reply
        self.inbox.append((submit, payload))
        self._wake()
        if self._is_closed:
            self.close()
        return reply

    def deliver(self, outcome: Outcome, outputs: Payload) -> None:
        """End a request."""
        reply = self._replies.pop(outcome.request_id)
        try:
            reply.set_result((outcome, unpack(outputs).tensors))
        except MalformedMessage as exc:
            reply.set_exception(exc)

    def close(self) -> None:
        """End all open and later requests with PeerLost."""
        self._is_closed = True
        for request_id in list(self._replies):
            if (reply := self._replies.pop(request_id, None)) is not None:
                reply.set_exception(PeerLost("the device has stopped"))
