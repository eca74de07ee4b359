"""Messages of secure aggregation: the server learns only the sum of the clients' updates.

Four calls and their replies:  Masking ► MaskKeys,  KeyBook ► KeyShares,  Round ► Contribution
(masked),  Survivors ► Revealed

Each client adds random masks to its update. Those that it derives from its `mask` key and another
client's cancel in the sum. One more comes from its own seed. It splits that key and that seed into
secret shares, and seals each share for one other client, with the `seal` keys. At the end, the
clients reveal the shares with which the server removes the masks that have not cancelled.
runtime/training/secure/ does all this, and this module has only the messages.

Clients have numbers 1..num_clients in each round, in the order in which they were drawn.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from drlctl.runtime.messages.common import Tagged
from drlctl.runtime.messages.training_job import MIN_HIDDEN

PublicKey = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
"""X25519 public key."""


class Masking(Tagged, kw_only=True):
    """A client's place in a round of secure aggregation."""

    round: int
    number: int
    num_clients: int
    threshold: int
    """Fewest clients that can unmask a sum, and fewest updates in a sum that is unmasked."""
    weight: float
    """The weight of the client's update in the sum, in (0, 1].

    It is the client's number of examples, divided by that of the largest client.
    """

    def __post_init__(self) -> None:
        if (
            not 1 <= self.number <= self.num_clients
            or not self.num_clients // 2 < self.threshold <= self.num_clients
        ):
            raise ValueError(
                "expected number in 1..num_clients and threshold above half of num_clients, got"
                f" {self}"
            )
        if self.threshold < MIN_HIDDEN:
            raise ValueError(
                f"expected threshold >= {MIN_HIDDEN}, because smaller sums reveal updates, got"
                f" {self.threshold}"
            )
        if not 0.0 < self.weight <= 1.0:
            raise ValueError(f"expected weight in (0, 1], got {self.weight}")


class KeyPair(msgspec.Struct, frozen=True, kw_only=True):
    """A client's two public keys for one round."""

    seal: PublicKey
    mask: PublicKey


class MaskKeys(Tagged, kw_only=True):
    """Client to server: its public keys for this round."""

    keys: KeyPair


class KeyBook(Tagged, kw_only=True):
    """Server to client: the keys of all clients that sent theirs in time, by number."""

    round: int
    keys: dict[int, KeyPair]


class KeyShares(Tagged, kw_only=True):
    """Client to server: shares of its secrets, each encrypted for the client that receives it."""

    sealed: dict[int, bytes]


class Survivors(Tagged, kw_only=True):
    """Server to client: the numbers of the clients whose masked updates arrived."""

    round: int
    numbers: tuple[int, ...]


class Revealed(Tagged, kw_only=True):
    """Client to server: one share for each other client.

    It is a share of that client's own seed if its update arrived, and otherwise of its mask key. A
    client never reveals both.
    """

    mask_keys: dict[int, bytes]
    own_seeds: dict[int, bytes]
