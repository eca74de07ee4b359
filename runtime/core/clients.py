"""The clients of a node, which own requests, episodes and cached responses.

The peer is here the connection from which a message came. It may forward the requests of several
clients, which it tells apart by numbers. This node gives each pair of peer and number a number of
its own. That is a part of a request's local id, so ids of clients never collide. An episode is a
client's sequence of requests with one seed, as in training or an experiment.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import dataclass, field

# The tuning constants are judgements, and do not come from measurements.
MAX_CLIENTS = 1024
"""The most clients that a node remembers.

Each connection is a new client, so without a limit they would fill the memory. The one that has
been silent for longest is removed first, which is rarely an active one.
"""
NUM_NUMBERS = 4 * MAX_CLIENTS
"""The size of the range of client numbers.

They are assigned in turn, and there are several times as many as clients, so a removed client's
requests end before its number is reused.
"""
PRESENT_S = 10.0
"""A client counts as present for this long after each request.

While it is present, another client's new episode does not reset the state that they share. The time
spans the usual gaps between requests, and is soon over for a client that has left.
"""


@dataclass(slots=True)
class KnownClient:
    """A client of a node: a session, a device, or one whose requests another node forwards."""

    peer: bytes
    peer_number: int
    """The peer's number of the client; 0 for the peer itself."""
    number: int
    """This node's number of the client, used in local ids and in messages to other nodes."""
    asked_at_s: float = -math.inf
    """Time of its last request in the current episode."""
    epoch_s: float = 0.0
    """Time zero of its episode."""
    has_episode: bool = False
    decides: bool = False
    """Whether it is asked for the decisions of its requests."""
    questions: set[int] = field(default_factory=set)
    """Local ids of the requests that wait for its decision."""


class Clients:
    """Finds clients by (peer, the peer's number) and by this node's number."""

    def __init__(self) -> None:
        self._by_name: OrderedDict[tuple[bytes, int], KnownClient] = OrderedDict()
        self._by_number: dict[int, KnownClient] = {}
        self._next = 0

    def find(self, peer: bytes, peer_number: int) -> KnownClient:
        """The client with this peer and number, added if it is new."""
        name = (peer, peer_number)
        client = self._by_name.get(name)
        if client is None:
            client = self._add(name)
        else:
            self._by_name.move_to_end(name)
        return client

    def note_request(self, peer: bytes, peer_number: int, at_s: float) -> KnownClient:
        """Find or add the client that has just sent a request, and record the request's time."""
        client = self.find(peer, peer_number)
        client.asked_at_s = at_s
        return client

    def is_alone(self, client: KnownClient, at_s: float) -> bool:
        """Whether no other client is present."""
        return all(
            other is client or at_s - other.asked_at_s > PRESENT_S
            for other in self._by_name.values()
        )

    def _add(self, name: tuple[bytes, int]) -> KnownClient:
        if len(self._by_name) == MAX_CLIENTS:
            _, gone = self._by_name.popitem(last=False)
            del self._by_number[gone.number]
        while self._next in self._by_number:
            self._next = (self._next + 1) % NUM_NUMBERS
        client = KnownClient(*name, number=self._next)
        self._by_name[name] = self._by_number[self._next] = client
        self._next = (self._next + 1) % NUM_NUMBERS
        return client
