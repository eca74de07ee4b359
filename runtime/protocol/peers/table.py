"""A neighbour: an edge to which this edge may offload work, and an estimate of its current load."""

from __future__ import annotations

import math

from drlctl.runtime.messages import Pong, Work, client_of
from drlctl.runtime.protocol.events import Send
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.handover import neighbour_finish_s
from drlctl.runtime.protocol.queue.estimates import expected_wait_s
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.frames import HEADER_BYTES, num_bytes


class Neighbour:
    """One neighbour, from the view of the edge that offloads work.

    The edge may offload many requests between two reports of the neighbour. Each counts as waiting there until a report arrives that
    includes it: the first one after its acknowledgement, because both come over the same connection.
    """

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._unreported_s: dict[int, float] = {}
        self._arrived: set[int] = set()

    def finish_s(self, payload: Payload, expected_s: float, tenant: str, at_s: float) -> float:
        """Expected seconds until the neighbour's answer, if the work takes it `expected_s`; infinite if it is unreachable."""
        reports = self.connection.telemetry(at_s)
        if not reports:
            return math.inf
        (link, *_) = self.connection.link_views(at_s, self.connection.outstanding_bytes)
        wait_s = expected_wait_s(reports[0], tenant) + math.fsum(self._unreported_s.values())
        return neighbour_finish_s(link, num_bytes(payload.frames) + HEADER_BYTES, wait_s, expected_s)

    def offload(self, request_id: int, work: Work, payload: Payload, expected_s: float, at_s: float) -> tuple[Send, int]:
        """Offload the request with this local id. Returns the message and its size in bytes."""
        self._unreported_s[request_id] = expected_s
        send, size, _ = self.connection.payload(request_id, work, payload, at_s)
        return send, size

    def on_ack(self, request_id: int, at_s: float) -> None:
        """The neighbour has received that work."""
        self._arrived.add(request_id)
        self.connection.on_ack(request_id, at_s)

    def on_pong(self, pong: Pong, at_s: float) -> None:
        """A report arrived. It includes all work that was acknowledged before."""
        for request_id in self._arrived:
            self._unreported_s.pop(request_id, None)
        self._arrived.clear()
        self.connection.on_pong(pong, at_s)

    def forget(self, request_id: int) -> None:
        """The neighbour does not have that work any more."""
        self._unreported_s.pop(request_id, None)
        self.connection.forget(request_id)

    def forget_all(self, client: int | None = None) -> None:
        """The neighbour does not have this client's work any more; without a client, no work at all."""
        for request_id in [known for known in self._unreported_s if client is None or client_of(known) == client]:
            del self._unreported_s[request_id]
        self._arrived &= self._unreported_s.keys()
        self.connection.forget_transfers(client)
