"""The server in secure aggregation: removes the masks from the sum of the clients' vectors.

Each client adds a mask from its own seed, and one mask for each other client, which cancels against
that client's in the sum. It has given the others secret shares of its seed and of its mask key. The
survivors are the clients whose masked vectors have arrived. From the shares that they reveal, the
server rebuilds each survivor's seed, and the key of each dropped client, whose masks did not
cancel.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import numpy as np

from drlctl.runtime.errors import InvalidInput, MalformedMessage, RoundFailed
from drlctl.runtime.messages import KeyPair, Revealed
from drlctl.runtime.training.secure.masking.client import SecureConfig, expand
from drlctl.runtime.training.secure.masking.fixed_point import Masked
from drlctl.runtime.training.secure.masking.key_agreement import agree, derive_public_key
from drlctl.runtime.training.secure.masking.shamir import Share, join_shares


def remove_masks(
    config: SecureConfig,
    keys: Mapping[int, KeyPair],
    sharers: Collection[int],
    masked: Mapping[int, Masked],
    revealed: Mapping[int, Revealed],
) -> np.ndarray:
    """The sum of the survivors' vectors, float64 [P], exact for their quantised values.

    `keys` are the clients' public keys, and `sharers` are the clients that sent shares. `masked`
    has the vectors of the survivors, and `revealed` has the shares from the survivors that
    answered.
    Raises RoundFailed for fewer than `threshold` masked vectors or answers, MalformedMessage for
    shares that do not give a key.
    """
    if min(len(masked), len(revealed)) < config.threshold:
        raise RoundFailed(
            f"secure round: {len(masked)} masked vectors and {len(revealed)} answers to unmask"
            f" them; expected at least {config.threshold}"
        )
    if not set(revealed) <= set(masked) <= set(sharers) <= set(keys):
        raise InvalidInput(
            "expected revealed to be a subset of masked, masked of sharers, and sharers of keys"
        )

    total = _sum_masked(config, masked)
    for survivor in masked:
        seed = _join(
            config, survivor, {holder: reply.own_seeds for holder, reply in revealed.items()}
        )
        total = total - expand(seed, config.num_parameters)

    for dropped in set(sharers) - set(masked):
        key = _join(
            config, dropped, {holder: reply.mask_keys for holder, reply in revealed.items()}
        )
        if derive_public_key(key) != keys[dropped].mask:
            raise MalformedMessage(
                f"the shares of client {dropped}'s mask key do not match its public key"
            )
        for survivor in masked:
            mask = expand(agree(key, keys[survivor].mask, b"mask"), config.num_parameters)
            # The survivor added the mask if the dropped client's number is the higher one.
            total = total - mask if dropped > survivor else total + mask
    return config.make_fixed_point().restore(total)


def _sum_masked(config: SecureConfig, masked: Mapping[int, Masked]) -> Masked:
    total = np.zeros(config.num_parameters, np.uint32)
    for client, vector in masked.items():
        if vector.shape != total.shape or vector.dtype != np.uint32:
            raise MalformedMessage(
                f"masked vector of client {client} is {vector.dtype} {vector.shape}, expected"
                f" uint32 {total.shape}"
            )
        total = total + vector
    return total


def _join(config: SecureConfig, owner: int, revealed: Mapping[int, Mapping[int, bytes]]) -> bytes:
    """The owner's secret. `revealed`: the shares by their holder, and then by their owner."""
    given = []
    for holder, shares in revealed.items():
        try:
            if owner in shares:
                given.append(Share(x=holder, y=shares[owner]))
        except InvalidInput as exc:
            raise MalformedMessage(f"client {holder} revealed an invalid share: {exc}") from exc

    if len(given) < config.threshold:
        raise RoundFailed(
            f"secure round: {len(given)} shares of client {owner}'s secret were revealed; expected"
            f" at least {config.threshold}"
        )

    try:
        return join_shares(given, config.threshold)
    except InvalidInput as exc:
        raise MalformedMessage(
            f"the shares of client {owner}'s secret do not fit together: {exc}"
        ) from exc
