"""The socket at which a device takes the work of its neighbours. It is open only while it shares.

It is apart from the socket for the device's clients, which usually has no keys and stays on the
host. On a site it admits only the keys of the present neighbours, and from them only the messages
of requests. So a neighbour can neither submit requests of its own, nor start episodes or jobs.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from drlctl.runtime.core.events import Received, Rejected
from drlctl.runtime.errors import InvalidConfig, MalformedMessage, OtherVersion
from drlctl.runtime.keys.identity import derive_curve_key
from drlctl.runtime.keys.keyring import Holder, Keyring
from drlctl.runtime.messages import Cancel, Ping, Work
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.frames import unseal
from drlctl.runtime.transport.sockets import Context
from drlctl.runtime.transport.tcp_model import estimate_traffic

log = logging.getLogger(__name__)


class Sharing(NamedTuple):
    """How a device shares now."""

    listen: tuple[str, ...]
    """It listens on the first of these addresses that is free."""
    neighbours: tuple[Holder, ...]
    """Each has the address at which it lends."""
    keys: str = ""
    """The folder with the device's own key; empty for nodes of one host, which need none."""


def read_sharing(config: NodeConfig) -> Sharing | None:
    """The sharing of a device without a site; None if it does not share."""
    if config.name not in config.neighbours:
        return None
    others = [
        Holder(name=name, key="", roles=("peer",), addresses=(address,))
        for name, address in config.neighbours.items()
        if name != config.name
    ]
    return Sharing((config.neighbours[config.name],), tuple(others))


class _NeighbourKeys(Keyring):
    """The device's own key, with only its neighbours as allowed holders."""

    def admit(self, neighbours: Sequence[Holder]) -> None:
        """Allow exactly these keys. The connections of all others are then closed."""
        self._by_curve_key = {derive_curve_key(each.key): each for each in neighbours}

    def refresh(self) -> None:
        """Read nothing: the folder's list is that of the socket for clients."""


class LendingPort:
    """The listening socket for neighbours. Call `close` at the end.

    Raises InvalidConfig if none of the addresses is free.
    """

    def __init__(self, sharing: Sharing) -> None:
        self.num_bytes = 0.0
        """An estimate of its traffic in both directions."""
        self._prefix = secrets.token_bytes(8)
        """Begins the ids of its peers, to tell them from those of the other socket."""
        self._keys = _NeighbourKeys(Path(sharing.keys)) if sharing.keys else None
        self.admit(sharing.neighbours)

        *preferred, last = sharing.listen
        for address in preferred:
            try:
                self._listen(address)
            except InvalidConfig as exc:
                log.debug("trying another port for neighbours: %s", exc)
            else:
                return
        self._listen(last)

    def _listen(self, address: str) -> None:
        """Open the socket in a context of its own, which can only ever have one with keys."""
        with ExitStack() as undo:
            self._context = undo.enter_context(Context())
            self._context.keyring = self._keys
            self.router = self._context.open_router(address)
            undo.pop_all()

    def admit(self, neighbours: Sequence[Holder]) -> None:
        """Take messages from exactly these neighbours from now on."""
        if self._keys is not None:
            self._keys.admit(neighbours)

    def has_peer(self, peer: bytes) -> bool:
        """Whether an id is that of a connection to this socket."""
        return peer.startswith(self._prefix)

    def send(self, peer: bytes, frames: Sequence[Frame]) -> bool:
        """Send a message to one of its peers. Returns whether the socket has accepted it."""
        self.num_bytes += estimate_traffic(sum(map(len, frames)))
        return self.router.send(peer.removeprefix(self._prefix), frames)

    def read(self) -> Received | Rejected | None:
        """The event for the next message; None if there is none."""
        received = self.router.recv()
        if received is None:
            return None

        peer, frames = received
        num_bytes = sum(map(len, frames))
        self.num_bytes += estimate_traffic(num_bytes)
        at_s = time.perf_counter()
        try:
            message, payload = unseal(frames)
        except (MalformedMessage, OtherVersion) as exc:
            log.debug("unusable message from a neighbour: %s", exc)
            return Rejected(at_s=at_s)
        if not isinstance(message, Work | Cancel | Ping):
            return Rejected(at_s=at_s)

        sender = self.router.sender
        return Received(
            source="down",
            message=message,
            payload=payload,
            num_bytes=num_bytes,
            at_s=at_s,
            peer=self._prefix + peer,
            member=sender.name if sender else "",
            is_from_neighbour=True,
        )

    def close(self) -> None:
        """Close the socket. It takes up to half a second."""
        self.router.close()
        self._context.close()
