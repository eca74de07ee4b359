"""One connection to a device for the requests of many threads. drlctl/client/submitter.py uses it.

`send` puts a request into `_inbox`, and returns a future. The multiplexer's own thread moves the
request on:

    _inbox -> _unsent, until there is a connection -> _sent, until the reply completes the future

If the connection breaks, the sent requests go back to `_unsent`, once.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import DrlctlError, MalformedMessage, NotAllowed, OtherVersion, PeerLost
from drlctl.runtime.host.clock import identify_clock
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.messages import Cancel, Confirmation, Outcome, Refused, Submit
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.frame_packets import FramePackets, HeldPackets
from drlctl.runtime.transport.frames import from_frames, seal, to_frames
from drlctl.runtime.transport.session import (
    LATE_S,
    RETRY_S,
    make_connection_error,
    make_session_ids,
)
from drlctl.runtime.transport.sockets import Context, Dealer, Endpoint, Poller, Waker

log = logging.getLogger(__name__)

MAX_SENDS = 2
"""A request is sent again if the connection breaks, but only once.

The request itself may be what ends the device.
"""
SILENCE_S = 120.0
"""If requests have failed for this time without any reply, a new connection replaces this one.

A proxy may have dropped it.
"""
CHECK_EVERY_S = 0.25
"""Interval between checks for overdue replies, and for a new address of a lost device.

Frequent wake-ups slow a weak device down.
"""

Reply = tuple[Outcome, list[np.ndarray]]
"""The outcome of a request, and the model's outputs."""


@dataclass(slots=True)
class _OpenRequest:
    submit: Submit
    payload: Payload
    began_at_s: float
    reply: Future[Reply]
    packets: FramePackets | None = None
    num_sends: int = 0
    sent_at_s: float = 0.0

    @property
    def expires_at_s(self) -> float:
        return self.began_at_s + self.submit.timeout_s


class Multiplexer:
    """A thread that owns the socket, sends requests, and completes their futures.

    Any thread or signal handler may call it.

    `find_address` gives the device's address, or raises a DrlctlError. It is asked again while
    there is no connection. `keys` is the folder of a keyring. Raises InvalidConfig for an address
    that cannot be used.
    """

    def __init__(self, find_address: Callable[[], str], keys: str = "") -> None:
        self.is_connected = False
        self.num_breaks = 0
        """Connections that have ended. After each, the device may be another process."""
        self._find_address = find_address
        self._find_at_s = 0.0
        self._ids = make_session_ids()
        self._is_closing = self._has_ended = False
        self._inbox: queue.SimpleQueue[_OpenRequest] = queue.SimpleQueue()
        self._cancelled: deque[Future[Reply]] = deque()
        self._unsent: deque[_OpenRequest] = deque()
        self._sent: dict[int, _OpenRequest] = {}
        self._held = HeldPackets()
        with contextlib.ExitStack() as stack:
            self._context = stack.enter_context(Context(keys))
            self._waker = stack.enter_context(contextlib.closing(Waker()))
            self._use(self._context.open_dealer(find_address(), is_watched=True))
            # It may be another one by then.
            stack.callback(lambda: self._dealer.close())  # noqa: PLW0108
            self._resources = stack.pop_all()

        self._thread = threading.Thread(target=self._run, name="drlctl client", daemon=True)
        self._thread.start()

    def send(
        self,
        submit: Submit,
        payload: Payload,
        began_at_s: float,
        packets: FramePackets | None = None,
    ) -> Future[Reply]:
        """Send a request with a new id, as soon as there is a connection.

        Its deadline counts from `began_at_s`, by `perf_counter`. `packets` are those of a frame.

        The future ends at most LATE_S + CHECK_EVERY_S after the timeout. Its errors are PeerLost,
        NotAllowed if the key lacks the role, and OtherVersion.
        """
        reply: Future[Reply] = Future()
        reply.set_running_or_notify_cancel()
        numbered = replace(submit, request_id=next(self._ids))
        self._inbox.put(_OpenRequest(numbered, payload, began_at_s, reply, packets))
        self._waker.wake()
        # Tested last, because the thread may just have emptied the inbox for the last time.
        if self._has_ended:
            _abandon(self._take_new())
        return reply

    def cancel(self, reply: Future[Reply]) -> None:
        """Tell the device that nobody waits for a request, unless it has ended.

        Its future ends with PeerLost.
        """
        if not reply.done():
            self._cancelled.append(reply)
            self._waker.wake()

    def close(self) -> None:
        """Close the connection.

        Requests that are under way are cancelled, and end with PeerLost. Safe to call twice.
        """
        self._is_closing = True
        self._waker.wake()
        # The garbage collector may call it there.
        if threading.current_thread() is not self._thread:
            self._thread.join(LATE_S)

    def _take_new(self) -> list[_OpenRequest]:
        requests = []
        with contextlib.suppress(queue.Empty):
            while True:
                requests.append(self._inbox.get_nowait())
        return requests

    # ------------------------------------------------------------ the thread

    def _run(self) -> None:
        with self._resources:
            try:
                while not self._is_closing:
                    idle_s = None if self.is_connected and not self._sent else CHECK_EVERY_S
                    self._step(self._poller.wait(RETRY_S if self._unsent else idle_s))
                for request_id in self._sent:
                    self._dealer.send(to_frames(Cancel(request_id=request_id)))
            finally:
                self._has_ended = True
                _abandon([*self._sent.values(), *self._unsent, *self._take_new()])

    def _step(self, readable: list[Endpoint]) -> None:
        if self._waker in readable:
            self._waker.clear()
            # First, so that none stays in the inbox.
            cancelled = {self._cancelled.popleft() for _ in range(len(self._cancelled))}
            self._unsent.extend(self._take_new())
            if cancelled:
                self._withdraw(cancelled)

        while self._dealer.monitor in readable and self._dealer.monitor.wait(0.0):
            change = self._dealer.read_change()
            if change == "opened":
                self.is_connected = True
            elif change == "closed":
                self._on_break()

        self._receive()
        now_s = time.perf_counter()
        if not self.is_connected:
            self._follow_address(now_s)

        self._send_all(now_s)
        self._give_up(now_s)

    def _withdraw(self, cancelled: set[Future[Reply]]) -> None:
        self._unsent = deque(request for request in self._unsent if request.reply not in cancelled)
        for request_id in [
            request_id for request_id, request in self._sent.items() if request.reply in cancelled
        ]:
            del self._sent[request_id]
            self._dealer.send(to_frames(Cancel(request_id=request_id)))
        for reply in cancelled:
            if not reply.done():
                reply.set_exception(PeerLost("the request was cancelled"))

    def _receive(self) -> None:
        while (frames := self._dealer.recv()) is not None:
            try:
                message, tensors = from_frames(frames)
            except OtherVersion as exc:  # it does not tell which request it is about
                while self._sent:
                    self._sent.popitem()[1].reply.set_exception(
                        exc.name_peer(split_address(self._dealer.address)[0])
                    )
                continue
            except MalformedMessage as exc:
                log.warning("%s sent a message that cannot be read: %s", self._dealer.address, exc)
                continue

            if (
                not isinstance(message, Outcome | Refused)
                or (request := self._sent.pop(message.request_id, None)) is None
            ):
                continue
            if isinstance(message, Refused):
                request.reply.set_exception(
                    NotAllowed(f"{self._dealer.address}: {message.message}")
                )
            else:
                self._deliver(request, message, tensors)

    def _deliver(self, request: _OpenRequest, outcome: Outcome, tensors: list[np.ndarray]) -> None:
        """Complete a request with the latency that this process has seen."""
        latency_s = max(0.0, time.perf_counter() - request.began_at_s)
        if outcome.awaits_confirmation:
            confirmation = Confirmation(request_id=outcome.request_id, latency_s=latency_s)
            self._dealer.send(to_frames(confirmation))
        request.reply.set_result((outcome.extend_to(latency_s), tensors))

    def _send_all(self, now_s: float) -> None:
        while self._unsent and self.is_connected:
            request = self._unsent[0]
            submit = replace(
                request.submit,
                waited_s=max(0.0, now_s - request.began_at_s),
                clock=identify_clock(),
                sent_at_s=now_s,
            )
            payload = request.payload
            if request.packets is not None:
                submit, payload = self._held.attach(submit, payload, request.packets, now_s)
            if not self._dealer.send(seal(submit, payload)):
                return

            if request.packets is not None:
                self._held.note_sent(submit.stream, request.packets.coded, now_s)
            request.num_sends += 1
            request.sent_at_s = now_s
            self._sent[request.submit.request_id] = self._unsent.popleft()

    def _on_break(self) -> None:
        if self.is_connected:
            self.is_connected = False
            self.num_breaks += 1
        self._held = HeldPackets()

        while self._sent:
            _, request = self._sent.popitem()
            if request.num_sends < MAX_SENDS:
                self._unsent.appendleft(request)
            else:
                request.reply.set_exception(
                    PeerLost(
                        f"the connection to {self._dealer.address} broke twice during the request"
                    )
                )

    def _give_up(self, now_s: float) -> None:
        """End the requests that are overdue.

        These could not be sent before their timeouts, or the device has not ended them.
        """
        address = self._dealer.address
        for request in self._unsent:
            if now_s > request.expires_at_s:
                request.reply.set_exception(
                    make_connection_error(address, request.submit.timeout_s)
                )

        self._unsent = deque(request for request in self._unsent if now_s <= request.expires_at_s)
        for request in [
            request
            for request in self._sent.values()
            if now_s > max(request.expires_at_s, request.sent_at_s) + LATE_S
        ]:
            del self._sent[request.submit.request_id]
            # Replaces a connection that has been silent for so long.
            self._dealer.look(SILENCE_S, now_s)
            request.reply.set_exception(
                PeerLost(
                    f"{address} did not respond within {request.submit.timeout_s + LATE_S:g} s"
                )
            )

    def _follow_address(self, now_s: float) -> None:
        if now_s < self._find_at_s:
            return
        self._find_at_s = now_s + CHECK_EVERY_S
        try:
            address = self._find_address()
            if address == self._dealer.address:
                return
            dealer = self._context.open_dealer(address, is_watched=True)
        except (DrlctlError, OSError) as exc:
            log.debug("no new address of the device: %s", exc)
            return

        self._dealer.close()
        self._use(dealer)

    def _use(self, dealer: Dealer) -> None:
        assert dealer.monitor is not None, "it is watched"
        self._dealer = dealer
        self._poller = Poller([self._waker, dealer, dealer.monitor])


def _abandon(requests: list[_OpenRequest]) -> None:
    for request in requests:
        request.reply.set_exception(PeerLost("the client is closed"))
