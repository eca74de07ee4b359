"""A blocking connection to a node or a controller.

It sends one request or query, and waits for the reply.

multiplexer.py is the connection for the simultaneous requests of many threads.
"""

from __future__ import annotations

import itertools
import secrets
import time
from collections.abc import Sequence
from typing import Any

import numpy as np

from drlctl.runtime.errors import MalformedMessage, NotAllowed, OtherVersion, PeerLost
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.messages import (
    Decision,
    DeviceCall,
    FrigateReport,
    ManifestQuery,
    Message,
    Offer,
    OfferQuery,
    Outcome,
    Refused,
    ServiceQuery,
    StatusQuery,
    StatusReport,
    Submit,
)
from drlctl.runtime.transport.emulated_link import REQUEST_ID_BITS
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.sockets import Context, Poller

CONNECT_S = 5.0
RETRY_S = 0.02
LATE_S = 1.0
"""A device that has not ended a request so long after its deadline counts as lost."""

SESSION_ID_BITS = 48
"""Highest bit of the request ids of sessions.

Ids of episodes (envs/live/system.py) never have it.
"""


def make_session_ids() -> itertools.count[int]:
    """Make request ids that other sessions do not use, except with a probability of 2^-27.

    Nodes identify requests by these ids. The low bits count from 0 as in episodes, because the
    jitter of emulated links depends on them.
    """
    return itertools.count(
        1 << SESSION_ID_BITS
        | secrets.randbits(SESSION_ID_BITS - 1 - REQUEST_ID_BITS) << REQUEST_ID_BITS
    )


def make_connection_error(address: str, waited_s: float) -> PeerLost:
    """Make the error for a node that was not reached.

    It also hints at the key, because a node refuses a key without giving a reason.
    """
    has_key = bool(split_address(address)[1])
    if has_key:
        hint = ", and are you a member of its site?"
    else:
        hint = "? If it has a key: tcp://KEY@HOST:PORT"
    return PeerLost(f"no connection to {address} within {waited_s:g} s; is the node running{hint}")


class Session:
    """A client's connection to one node. Not thread-safe."""

    def __init__(self, context: Context, address: str) -> None:
        self.dealer = context.open_dealer(address)
        """The socket, for callers with their own poll loop."""
        self._ids = make_session_ids()
        self._poller = Poller([self.dealer])
        self.address = address

    def close(self) -> None:
        """Close the connection. Safe to call twice."""
        self.dealer.close()

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def send(self, message: Message, *tensors: np.ndarray, timeout_s: float = CONNECT_S) -> None:
        """Send a message, after waiting for the connection if needed. Raises PeerLost."""
        frames = to_frames(message, tensors)
        until_s = time.perf_counter() + timeout_s
        while not self.dealer.send(frames):
            if time.perf_counter() > until_s:
                raise make_connection_error(self.address, timeout_s)
            self._poller.wait(RETRY_S)

    def receive(self, timeout_s: float) -> tuple[Message, list[np.ndarray]] | None:
        """The next message, or None after `timeout_s`. Raises MalformedMessage."""
        frames = self.dealer.recv()
        if frames is None and self._poller.wait(timeout_s):
            frames = self.dealer.recv()
        try:
            if frames is None:
                return None
            return from_frames(frames)
        except OtherVersion as exc:
            raise exc.name_peer(split_address(self.address)[0]) from None

    def infer(
        self,
        model: str,
        image: np.ndarray,
        deadline_s: float,
        decision: Decision | None = None,
        **fields: Any,
    ) -> Outcome:
        """Like `infer_tensors`, for a model with one input, and without its outputs."""
        return self.infer_tensors(
            model, [image], deadline_s, decision, with_output=False, **fields
        )[0]

    def infer_tensors(
        self,
        model: str,
        tensors: Sequence[np.ndarray],
        deadline_s: float,
        decision: Decision | None = None,
        **fields: Any,
    ) -> tuple[Outcome, list[np.ndarray]]:
        """Send one request, and wait for its outcome and outputs.

        The tensors are in the manifest's order, and `fields` are further fields of Submit. Raises
        PeerLost if the device does not answer within the deadline and one more second.
        """
        fields.setdefault("with_output", True)
        submit = Submit(
            request_id=next(self._ids),
            model=model,
            deadline_s=deadline_s,
            decision=decision,
            **fields,
        )
        return self.ask(submit, Outcome, deadline_s + LATE_S, *tensors)

    def status(self, timeout_s: float = CONNECT_S) -> StatusReport:
        """The status of the node. Raises like `ask`."""
        return self.ask(StatusQuery(request_id=next(self._ids)), StatusReport, timeout_s)[0]

    def offer(self, timeout_s: float = CONNECT_S) -> Offer:
        """Ask an edge what it serves.

        Raises PeerLost, NotAllowed, and MalformedMessage for a reply of another kind.
        """
        return self.ask(OfferQuery(request_id=next(self._ids)), Offer, timeout_s)[0]

    def ask[Reply](
        self,
        query: Submit | StatusQuery | ServiceQuery | ManifestQuery | DeviceCall | FrigateReport,
        kind: type[Reply],
        timeout_s: float = CONNECT_S,
        *sent: np.ndarray,
    ) -> tuple[Reply, list[np.ndarray]]:
        """Send a query with tensors, and return the reply and its tensors.

        Raises like `reply`, and MalformedMessage for a reply of another kind.
        """
        self.send(query, *sent, timeout_s=timeout_s)
        reply, tensors = self._answer_with_tensors(query.request_id, timeout_s)
        if not isinstance(reply, kind):
            raise MalformedMessage(
                f"expected {kind.__name__} from {self.address}, got {type(reply).__name__}; check"
                " the address"
            )
        return reply, tensors

    def answer(self, request_id: int, timeout_s: float) -> Message:
        """Wait for the reply with this request id, and ignore others.

        Raises PeerLost, and NotAllowed if the key lacks the role.
        """
        return self._answer_with_tensors(request_id, timeout_s)[0]

    def _answer_with_tensors(
        self, request_id: int, timeout_s: float
    ) -> tuple[Message, list[np.ndarray]]:
        until_s = time.perf_counter() + timeout_s
        while (rest_s := until_s - time.perf_counter()) > 0:
            received = self.receive(rest_s)
            if received is not None and getattr(received[0], "request_id", None) == request_id:
                if isinstance(received[0], Refused):
                    raise NotAllowed(f"{self.address}: {received[0].message}")
                return received
        raise PeerLost(f"{self.address} did not respond within {timeout_s:g} s")
