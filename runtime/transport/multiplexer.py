"""One connection to a device for the requests of many threads."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import DrlctlError, MalformedMessage, NotAllowed, PeerLost
from drlctl.runtime.messages import Outcome, Refused, Submit
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.session import LATE_S, RETRY_S, session_ids
from drlctl.runtime.transport.sockets import Context, Dealer, Endpoint, Poller, Waker

log = logging.getLogger(__name__)

MAX_SENDS = 2
"""A request is sent again if the connection breaks, but only once, because the request may be what ends the device."""
FIND_EVERY_S = 0.25
"""Time between two looks for a new address of the device, while requests wait for a connection."""

Reply = tuple[Outcome, list[np.ndarray]]
"""The outcome of a request, and the model's outputs."""


@dataclass(slots=True)
class _OpenRequest:
    submit: Submit
    tensors: Sequence[np.ndarray]
    began_at_s: float
    reply: Future[Reply]
    num_sends: int = 0

    @property
    def expires_at_s(self) -> float:
        return self.began_at_s + self.submit.deadline_s


class Multiplexer:
    """A thread that owns the socket, sends requests, and completes their futures.  All methods are thread-safe.

    `find_address` gives the device's address, or raises a DrlctlError.  It is asked again while there is no connection.
    `insecure` as in Context.  Raises InvalidConfig for an address that cannot be used.
    """

    def __init__(self, find_address: Callable[[], str], insecure: bool) -> None:
        self._find_address = find_address
        self._find_at_s = 0.0
        self._ids = session_ids()
        self._lock = threading.RLock()
        self._is_closed = False
        self._unsent: deque[_OpenRequest] = deque()
        """Other threads only append to it."""
        self._sent: dict[int, _OpenRequest] = {}
        with ExitStack() as stack:
            self._context = stack.enter_context(Context(insecure=insecure))
            self._waker = stack.enter_context(closing(Waker()))
            self._use(self._context.dealer(find_address(), is_watched=True))
            stack.callback(lambda: self._dealer.close())  # noqa: PLW0108  # it may be another one by then
            self._resources = stack.pop_all()
        self._thread = threading.Thread(target=self._run, name="drlctl client", daemon=True)
        self._thread.start()

    def send(self, submit: Submit, tensors: Sequence[np.ndarray], began_at_s: float) -> Future[Reply]:
        """Send a request with a new id, as soon as there is a connection.  Its deadline counts from `began_at_s`, by `perf_counter`.

        The future cannot be cancelled, and ends at most LATE_S after the deadline.  Its errors are PeerLost, NotAllowed if the key lacks
        the role, and InvalidTensor for tensors that no message can carry.
        """
        reply: Future[Reply] = Future()
        reply.set_running_or_notify_cancel()
        with self._lock:
            if self._is_closed:
                raise PeerLost("the client is closed")
            self._unsent.append(_OpenRequest(replace(submit, request_id=next(self._ids)), tensors, began_at_s, reply))
            self._waker.wake()
        return reply

    def close(self) -> None:
        """Close the connection.  Requests that are under way end with PeerLost.  Safe to call twice."""
        with self._lock:
            self._is_closed = True
            self._waker.wake()
        if threading.current_thread() is not self._thread:  # the garbage collector may call it there
            self._thread.join()

    # ------------------------------------------------------------ the thread

    def _run(self) -> None:
        with self._resources:
            try:
                while not self._is_closed:
                    self._step(self._poller.wait(RETRY_S if self._unsent or self._sent else None))
            finally:
                with self._lock:
                    self._is_closed = True
                for request in (*self._sent.values(), *self._unsent):
                    request.reply.set_exception(PeerLost("the client was closed before the answer came"))

    def _step(self, readable: list[Endpoint]) -> None:
        if self._waker in readable:
            self._waker.clear()
        self._receive()
        if self._dealer.monitor in readable and self._dealer.next_change() == "closed":
            self._send_again()
        now_s = time.perf_counter()
        if not self._send_all(now_s):
            self._give_up_unsent(now_s)
            self._follow_address(now_s)
        for request_id in [request_id for request_id, request in self._sent.items() if now_s > request.expires_at_s + LATE_S]:
            request = self._sent.pop(request_id)
            request.reply.set_exception(PeerLost(f"{self._dealer.address} did not answer within {request.submit.deadline_s + LATE_S:g} s"))

    def _receive(self) -> None:
        while (frames := self._dealer.recv()) is not None:
            try:
                message, tensors = from_frames(frames)
            except MalformedMessage as exc:
                log.warning("%s sent a message that cannot be read: %s", self._dealer.address, exc)
                continue
            if not isinstance(message, Outcome | Refused) or (request := self._sent.pop(message.request_id, None)) is None:
                continue
            if isinstance(message, Refused):
                request.reply.set_exception(NotAllowed(f"{self._dealer.address}: {message.message}"))
            else:
                request.reply.set_result((message, tensors))

    def _send_all(self, now_s: float) -> bool:
        """False if some requests have to wait for a connection."""
        while self._unsent:
            request = self._unsent[0]
            try:
                frames = to_frames(replace(request.submit, waited_s=max(0.0, now_s - request.began_at_s)), request.tensors)
            except DrlctlError as exc:
                self._unsent.popleft().reply.set_exception(exc)
                continue
            if not self._dealer.send(frames):
                return False
            request.num_sends += 1
            self._sent[request.submit.request_id] = self._unsent.popleft()
        return True

    def _send_again(self) -> None:
        while self._sent:
            _, request = self._sent.popitem()
            if request.num_sends < MAX_SENDS:
                self._unsent.appendleft(request)
            else:
                request.reply.set_exception(PeerLost(f"the connection to {self._dealer.address} broke twice during the request"))

    def _give_up_unsent(self, now_s: float) -> None:
        with self._lock:
            expired = [request for request in self._unsent if now_s > request.expires_at_s]
            self._unsent = deque(request for request in self._unsent if now_s <= request.expires_at_s)
        for request in expired:
            text = f"no connection to {self._dealer.address} within the deadline of {request.submit.deadline_s:g} s; is the device running?"
            request.reply.set_exception(PeerLost(text))

    def _follow_address(self, now_s: float) -> None:
        if now_s < self._find_at_s:
            return
        self._find_at_s = now_s + FIND_EVERY_S
        try:
            address = self._find_address()
            if address == self._dealer.address:
                return
            dealer = self._context.dealer(address, is_watched=True)
        except DrlctlError as exc:
            log.debug("no new address of the device: %s", exc)
            return
        self._dealer.close()
        self._use(dealer)
        self._send_again()

    def _use(self, dealer: Dealer) -> None:
        assert dealer.monitor is not None, "it is watched"
        self._dealer = dealer
        self._poller = Poller([self._waker, dealer, dealer.monitor])
