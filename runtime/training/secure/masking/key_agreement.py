"""Key agreement and authenticated encryption between clients: X25519, HKDF and ChaCha20-Poly1305.

Key pairs are used for one round only, so that a key never encrypts two messages in the same
direction.

Source: RFC 7748 (X25519), RFC 5869 (HKDF), RFC 8439 (ChaCha20-Poly1305); used as in Bonawitz et
al., CCS 2017, section 3.
"""

from __future__ import annotations

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from drlctl.runtime.errors import MalformedMessage

KEY_BYTES = 32


def derive_public_key(private: bytes) -> bytes:
    """The public key of a 32-byte private key."""
    return bytes(X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw())


def agree(private: bytes, peer_public: bytes, purpose: bytes) -> bytes:
    """The shared key of two clients, 32 bytes, different for each purpose.

    Raises MalformedMessage for an invalid public key.
    """
    try:
        shared = X25519PrivateKey.from_private_bytes(private).exchange(
            X25519PublicKey.from_public_bytes(peer_public)
        )
    except ValueError as exc:
        raise MalformedMessage(f"not a usable X25519 public key: {exc}") from exc

    return bytes(
        HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=None, info=b"drlctl " + purpose).derive(
            shared
        )
    )


def is_usable_key(public: bytes) -> bool:
    """Whether others can agree on a key with it.

    A point of low order, such as zero, fails with every private key.
    """
    try:
        agree(bytes(KEY_BYTES), public, b"check")
    except MalformedMessage:
        return False
    return True


def _make_nonce(sender: int, recipient: int) -> bytes:
    # Both directions use the same key and send one message each, so the direction makes the nonce
    # unique.
    return sender.to_bytes(6, "big") + recipient.to_bytes(6, "big")


def seal(key: bytes, plaintext: bytes, *, sender: int, recipient: int) -> bytes:
    """Encrypt and authenticate. Call it at most once per key and direction."""
    return bytes(ChaCha20Poly1305(key).encrypt(_make_nonce(sender, recipient), plaintext, None))


def unseal(key: bytes, sealed: bytes, *, sender: int, recipient: int) -> bytes:
    """Decrypt the output of `seal` for this direction.

    Raises MalformedMessage if it was changed or has another recipient.
    """
    try:
        return bytes(ChaCha20Poly1305(key).decrypt(_make_nonce(sender, recipient), sealed, None))
    except InvalidTag as exc:
        raise MalformedMessage(
            f"cannot decrypt the shares from client {sender} to {recipient}: they were changed, or"
            " sealed with another key"
        ) from exc
