"""A key identifies a host or a user.

It authenticates connections with CURVE, and signs releases with Ed25519.

The public key is an Ed25519 key, as 64 hexadecimal digits. CURVE uses the same key in the form of
X25519, converted as libsodium's crypto_sign_ed25519_pk_to_curve25519 and
crypto_sign_ed25519_sk_to_curve25519 do.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from functools import lru_cache

from drlctl.runtime.errors import InvalidConfig

KEY_PATTERN = re.compile(r"[0-9a-f]{64}")
_PRIME = 2**255 - 19


class OwnKey:
    """A secret key. `seed` has 32 bytes."""

    def __init__(self, seed: bytes) -> None:
        # Takes 20 ms, and most processes have no key.
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.public = self._key.public_key().public_bytes_raw().hex()
        self.curve_secret = hashlib.sha512(seed).digest()[:32]
        """The X25519 secret key. It is not clamped, because X25519 does that itself."""
        self.curve_public = derive_curve_key(self.public)

    def sign(self, data: bytes) -> str:
        """The signature in hexadecimal digits."""
        return self._key.sign(data).hex()


def generate_seed() -> bytes:
    """The seed of a new secret key."""
    return secrets.token_bytes(32)


def is_signed(data: bytes, signature: str, public: str) -> bool:
    """Whether the owner of the public key has signed the data."""
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    try:
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(public)).verify(
            bytes.fromhex(signature), data
        )
    except InvalidSignature, ValueError:
        return False
    return True


@lru_cache(8192)
def derive_curve_key(public: str) -> bytes:
    """The X25519 public key that belongs to an Ed25519 public key.

    Raises InvalidConfig for a malformed or weak key.

    u = (1 + y) / (1 - y). Source: RFC 7748, section 4.1.
    """
    if KEY_PATTERN.fullmatch(public) is None:
        raise InvalidConfig(f"a key has 64 hexadecimal digits; got {public!r}")
    y = int.from_bytes(bytes.fromhex(public), "little") & (2**255 - 1)
    # Points of a small order: everybody knows their secret keys.
    if y % _PRIME in {0, 1, _PRIME - 1}:
        raise InvalidConfig(f"{public!r} is not a key that drlctl makes")
    return ((1 + y) * pow(1 - y, -1, _PRIME) % _PRIME).to_bytes(32, "little")


def split_address(address: str) -> tuple[str, str]:
    """`tcp://KEY@HOST:PORT` -> (`tcp://HOST:PORT`, KEY).

    The key is empty for an address without one.
    """
    scheme, separator, place = address.partition("://")
    key, at, rest = place.rpartition("@")
    if at and scheme == "tcp":
        return (f"{scheme}{separator}{rest}", key)
    return (address, "")


def insert_key(address: str, key: str) -> str:
    """`tcp://HOST:PORT` -> `tcp://KEY@HOST:PORT`. The address of the node with this public key."""
    return address.replace("://", f"://{key}@", 1)
