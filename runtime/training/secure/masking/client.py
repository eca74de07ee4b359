"""The client in secure aggregation: key exchange, secret sharing, masking and unmasking.

A client adds masks to its vector of P values: one from its own seed, and one for each other client,
on which the two agree by their mask keys. The masks of a pair cancel in the sum. The survivors are
the clients whose masked vectors have reached the server. Each client also gives the others Shamir
shares of its seed and its mask key, so that the server can remove the masks that remain. These
shares pass the server, so they are sealed (encrypted) for their recipient. __init__.py has the
whole protocol and its source.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping

import msgspec
import numpy as np

from drlctl.runtime.errors import (
    InvalidConfig,
    InvalidInput,
    InvalidTensor,
    MalformedMessage,
    RoundFailed,
)
from drlctl.runtime.messages import KeyPair, Revealed
from drlctl.runtime.training.secure.masking.fixed_point import FixedPoint, Masked
from drlctl.runtime.training.secure.masking.key_agreement import (
    KEY_BYTES,
    agree,
    derive_public_key,
    seal,
    unseal,
)
from drlctl.runtime.training.secure.masking.shamir import Entropy, Share, split_secret

# ----------------------------------------------------------------
# Settings and messages of a secure round.


class SecureConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings that all parties of a secure round share."""

    num_clients: int
    """Clients are numbered 1 .. num_clients."""
    threshold: int
    """Minimum number of survivors. Fewer colluding clients than this learn nothing."""
    num_parameters: int
    fraction_bits: int = 16

    def __post_init__(self) -> None:
        if (
            not self.num_clients // 2 < self.threshold <= self.num_clients
            or self.threshold < 2
            or self.num_parameters < 0
        ):
            # With half or fewer, two disjoint sets of survivors could each give the server one kind
            # of share.
            raise InvalidConfig(
                "expected a threshold of at least 2 and above half of num_clients, got"
                f" {self.threshold} of {self.num_clients} clients, {self.num_parameters} parameters"
            )

    def make_fixed_point(self) -> FixedPoint:
        """Fixed-point format with room for one summand per client."""
        return FixedPoint(fraction_bits=self.fraction_bits, max_summands=self.num_clients)


class SharePair(msgspec.Struct, frozen=True, kw_only=True):
    """Two shares that one client seals for another: of its mask key and of its own seed."""

    mask_key: Share
    own_seed: Share


def expand(seed: bytes, num_parameters: int) -> Masked:
    """A mask [P], uniform mod 2^32, from a 32-byte seed.

    Source: SHAKE-256 as an extendable-output function, FIPS 202.
    """
    return np.frombuffer(hashlib.shake_256(seed).digest(4 * num_parameters), "<u4").astype(
        np.uint32
    )


class SecureClient:
    """One client in one round.

    Call `get_public_keys`, `share_keys`, `mask` and `unmask`, in this order.

    Any other order raises InvalidInput, because repeating a step would leak secrets.
    """

    def __init__(self, config: SecureConfig, number: int, entropy: Entropy) -> None:
        if not 1 <= number <= config.num_clients:
            raise InvalidInput(f"clients are numbered 1..{config.num_clients}, got {number}")
        self._config = config
        self._number = number
        self._entropy = entropy
        self._seal_key = entropy(KEY_BYTES)
        self._mask_key = entropy(KEY_BYTES)
        self._own_seed = entropy(KEY_BYTES)
        self._keys: dict[int, KeyPair] = {}
        self._held_shares: dict[int, SharePair] = {}
        self._due_step = "share_keys"

    def get_public_keys(self) -> KeyPair:
        """Return this client's public keys, which the server relays to all clients."""
        return KeyPair(
            seal=derive_public_key(self._seal_key), mask=derive_public_key(self._mask_key)
        )

    def share_keys(self, keys: Mapping[int, KeyPair]) -> dict[int, bytes]:
        """Seal shares for each other client that sent keys.

        Raises RoundFailed if fewer clients than the threshold sent keys.
        """
        self._advance("share_keys", next_step="mask")
        self._require(keys, "sent keys")
        self._keys = dict(keys)
        config = self._config
        of_key = split_secret(self._mask_key, config.num_clients, config.threshold, self._entropy)
        of_seed = split_secret(self._own_seed, config.num_clients, config.threshold, self._entropy)
        pairs = {
            number: SharePair(mask_key=of_key[number - 1], own_seed=of_seed[number - 1])
            for number in keys
        }
        self._held_shares[self._number] = pairs.pop(self._number)
        return {
            peer: seal(
                self._derive_seal_key(peer),
                msgspec.msgpack.encode(pair),
                sender=self._number,
                recipient=peer,
            )
            for peer, pair in pairs.items()
        }

    def mask(self, vector: np.ndarray, sealed: Mapping[int, bytes]) -> Masked:
        """The masked vector, uint32 [P].

        `sealed` has the shares that other clients sealed for this one, by sender.

        Raises RoundFailed if fewer clients than the threshold have shared their keys,
        MalformedMessage for shares that cannot be decrypted, InvalidTensor for a bad vector.
        """
        if vector.shape != (self._config.num_parameters,):
            raise InvalidTensor(
                f"vector to mask has shape {vector.shape}, expected"
                f" ({self._config.num_parameters},)"
            )

        self._advance("mask", next_step="unmask")
        for peer, box in sealed.items():
            if peer == self._number or peer not in self._keys:
                raise MalformedMessage(
                    f"got shares from client {peer}, expected only other clients that sent keys"
                )
            self._held_shares[peer] = self._open(peer, box)

        self._require(self._held_shares, "shared their keys")
        total: Masked = self._config.make_fixed_point().quantise(vector) + expand(
            self._own_seed, self._config.num_parameters
        )
        for peer in sealed:
            mask = expand(
                agree(self._mask_key, self._keys[peer].mask, b"mask"), self._config.num_parameters
            )
            total = total + mask if peer > self._number else total - mask
        return total

    def unmask(self, survivors: Collection[int]) -> Revealed:
        """Reveal shares of the survivors' own seeds and of the other clients' mask keys.

        Raises RoundFailed for too few survivors.
        """
        self._advance("unmask", next_step="no further step")
        if not set(survivors) <= set(self._held_shares):
            raise MalformedMessage(
                "survivors must be among the clients that shared keys,"
                f" {sorted(self._held_shares)}; got {sorted(survivors)}"
            )

        self._require(survivors, "sent a masked vector")
        return Revealed(
            mask_keys={
                peer: pair.mask_key.y
                for peer, pair in self._held_shares.items()
                if peer not in survivors
            },
            own_seeds={
                peer: pair.own_seed.y
                for peer, pair in self._held_shares.items()
                if peer in survivors
            },
        )

    def _derive_seal_key(self, peer: int) -> bytes:
        return agree(self._seal_key, self._keys[peer].seal, b"seal")

    def _open(self, peer: int, box: bytes) -> SharePair:
        plaintext = unseal(self._derive_seal_key(peer), box, sender=peer, recipient=self._number)
        try:
            pair = msgspec.msgpack.decode(plaintext, type=SharePair)
        except msgspec.MsgspecError as exc:
            raise MalformedMessage(f"client {peer} sealed no valid pair of shares: {exc}") from exc

        if (pair.mask_key.x, pair.own_seed.x) != (self._number, self._number):
            raise MalformedMessage(
                f"client {peer} sealed shares of x = {pair.mask_key.x}, {pair.own_seed.x}, expected"
                f" {self._number}"
            )
        return pair

    def _advance(self, step: str, *, next_step: str) -> None:
        if self._due_step != step:
            raise InvalidInput(
                f"secure client {self._number}: expected {self._due_step}, got {step}; create a new"
                " client for each round"
            )
        self._due_step = next_step

    def _require(self, members: Collection[int], what: str) -> None:
        if len(members) < self._config.threshold or self._number not in members:
            raise RoundFailed(
                f"secure round: clients {sorted(members)} {what}; expected at least"
                f" {self._config.threshold}, client {self._number} among them"
            )
