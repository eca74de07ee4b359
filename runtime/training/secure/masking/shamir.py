"""Shamir's secret sharing over a prime field.

`threshold` shares determine the secret, and fewer reveal nothing about it.

Source: Shamir, "How to share a secret", CACM 1979.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from drlctl.runtime.errors import InvalidInput

PRIME = 2**521 - 1
"""A Mersenne prime above any 64-byte secret. Shares are elements of its field."""
SECRET_BYTES = 32
SHARE_BYTES = 66

Entropy = Callable[[int], bytes]
"""Returns the given number of unpredictable bytes: `os.urandom`, or a seeded stream in tests."""


class Share(msgspec.Struct, frozen=True, kw_only=True):
    """One point of the polynomial."""

    x: int
    """1, 2, ...: number of the party that holds the share."""
    y: bytes
    """Big-endian, SHARE_BYTES long."""

    def __post_init__(self) -> None:
        if self.x < 1 or len(self.y) != SHARE_BYTES or int.from_bytes(self.y, "big") >= PRIME:
            raise InvalidInput(
                f"a share needs x >= 1 and a field element of {SHARE_BYTES} bytes, got x={self.x},"
                f" {len(self.y)} bytes"
            )


def _draw_coefficient(entropy: Entropy) -> int:
    # Twice the bytes leave a bias of about 2^-535 after the reduction, so that no rejection loop is
    # needed.
    return int.from_bytes(entropy(2 * SHARE_BYTES), "big") % PRIME


def split_secret(secret: bytes, num_shares: int, threshold: int, entropy: Entropy) -> list[Share]:
    """Shares at x = 1 .. num_shares.

    Raises InvalidInput for another length of secret or a threshold outside 1..num_shares.
    """
    if len(secret) != SECRET_BYTES or not 1 <= threshold <= num_shares:
        raise InvalidInput(
            f"expected a secret of {SECRET_BYTES} bytes and a threshold in 1..{num_shares}, got"
            f" {len(secret)} bytes and {threshold}"
        )

    coefficients = [
        int.from_bytes(secret, "big"),
        *(_draw_coefficient(entropy) for _ in range(threshold - 1)),
    ]
    return [
        Share(x=x, y=_evaluate(coefficients, x).to_bytes(SHARE_BYTES, "big"))
        for x in range(1, num_shares + 1)
    ]


def _evaluate(coefficients: Sequence[int], x: int) -> int:
    value = 0
    for coefficient in reversed(coefficients):
        value = (value * x + coefficient) % PRIME
    return value


def join_shares(shares: Sequence[Share], threshold: int) -> bytes:
    """The secret, by Lagrange interpolation at 0.

    Raises InvalidInput for too few, repeated or inconsistent shares.
    """
    chosen = list(shares)[:threshold]
    if len(chosen) < threshold or len({share.x for share in chosen}) != len(chosen):
        raise InvalidInput(
            f"expected {threshold} distinct shares, got x = {[share.x for share in shares]}"
        )

    secret = 0
    for share in chosen:
        numerator = 1
        denominator = 1
        for other in chosen:
            if other.x != share.x:
                numerator = numerator * other.x % PRIME
                denominator = denominator * (other.x - share.x) % PRIME
        secret += int.from_bytes(share.y, "big") * numerator * pow(denominator, -1, PRIME)

    secret %= PRIME
    if secret >= 2 ** (8 * SECRET_BYTES):
        raise InvalidInput(
            "the shares do not give a 32-byte secret: they belong to different secrets, or to"
            " another threshold"
        )
    return secret.to_bytes(SECRET_BYTES, "big")
