"""A session's exchanges with a node that take several replies: weights in parts, and invitations.

These blocking calls run in the command that runs a training job (`FitSession` in session.py). A
`Session` is its connection to one node. Large weights travel as numbered TensorParts, each
confirmed by a PartTaken, and then their message follows (common/parts.py). An invitation asks the
devices below an edge to take part in a job. The edge returns an Enrolment for each device that has
answered.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

import numpy as np

from drlctl.runtime.core.events import Received, Send
from drlctl.runtime.errors import InvalidInput, NotAllowed, PeerLost
from drlctl.runtime.messages import (
    Enrolment,
    Failure,
    FitInvite,
    PartTaken,
    Refused,
    TensorPart,
    Weights,
    WeightsQuery,
)
from drlctl.runtime.training.common.parts import STALLED_S, Parts, pack_weights
from drlctl.runtime.transport.codecs.payload import unpack
from drlctl.runtime.transport.session import Session


def send_weights(session: Session, query: WeightsQuery, tensors: Sequence[np.ndarray]) -> None:
    """Answer a server that has asked for the job's first weights. Raises PeerLost."""
    parts = Parts(query.job)
    weights = Send(
        target="up",
        message=Weights(request_id=query.request_id, job=query.job),
        payload=pack_weights(tensors),
    )
    _send(session, parts.send(weights, time.perf_counter()))
    while parts.is_busy:
        event = _receive(session, query.request_id, STALLED_S)
        if isinstance(event.message, PartTaken):
            _send(session, parts.on_part(event, event.message))


def fetch_weights(session: Session, query: WeightsQuery) -> list[np.ndarray]:
    """The tensors of the server's Weights. Raises InvalidInput if it has none, and PeerLost."""
    parts = Parts(query.job)
    session.send(query)
    while True:
        event = parts.complete(_receive(session, query.request_id, STALLED_S))
        if isinstance(event.message, TensorPart):
            _send(session, parts.on_part(event, event.message))
        elif isinstance(event.message, Weights) and event.message.request_id == query.request_id:
            return unpack(event.payload).tensors


def invite_devices(edge: Session, invite: FitInvite, timeout_s: float) -> list[Enrolment]:
    """Let an edge invite its devices, and return their replies so far.

    Raises InvalidInput if it is busy, NotAllowed and PeerLost.
    """
    edge.send(invite, timeout_s=timeout_s)
    replies: list[Enrolment] = []
    while True:
        message = _receive(edge, invite.request_id, timeout_s).message
        if getattr(message, "request_id", None) != invite.request_id:
            continue
        if not isinstance(message, Enrolment):  # a FitReport ends the edge's replies
            return replies
        replies.append(message)


def _send(session: Session, sends: Iterable[Send]) -> None:
    for send in sends:
        session.send(send.message, *unpack(send.payload).tensors)


def _receive(session: Session, request_id: int, timeout_s: float) -> Received:
    """The next message. Raises for a refusal of the request."""
    until_s = time.perf_counter() + timeout_s
    while (received := session.receive(max(0.0, until_s - time.perf_counter()))) is None:
        if time.perf_counter() >= until_s:
            raise PeerLost(f"{session.address} did not respond within {timeout_s:g} s")

    message, tensors = received
    if isinstance(message, Failure | Refused) and message.request_id == request_id:
        raise (InvalidInput if isinstance(message, Failure) else NotAllowed)(
            f"{session.address}: {message.message}"
        )

    return Received(
        source="up",
        message=message,
        payload=pack_weights(tensors),
        num_bytes=0,
        at_s=time.perf_counter(),
    )
