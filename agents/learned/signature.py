"""Signatures of bundles: proof that a bundle comes from the holder of a trusted key.

The signature covers `manifest.json`, which has the SHA-256 of the weights.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

import msgspec

from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.keys.identity import OwnKey, is_signed

SIGNATURE_NAME = "signature.json"
MAX_SIGNATURE_BYTES = 1 << 12
_PURPOSE = b"drlctl bundle\n"
"""Prefix of the signed data, so that a signature of something else is not valid for a bundle."""


class UntrustedSigner(InvalidBundle):
    """A bundle has no signature, or that of a key that is not trusted."""


class Signature(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `signature.json`."""

    key: str
    """Public key of the signer."""
    signature: str


def sign(manifest: bytes, key: OwnKey) -> bytes:
    """The content of `signature.json` for that of `manifest.json`."""
    return msgspec.json.encode(Signature(key=key.public, signature=key.sign(_PURPOSE + manifest))) + b"\n"


def check_signature(manifest: bytes, signature: bytes, path: Path, signers: Collection[str]) -> None:
    """Raise InvalidBundle unless one of the public keys `signers` has signed the manifest.

    `signature`: the content of `signature.json`; empty without one. `path` names the bundle in errors.
    """
    advice = f"sign it with `drlctl keys sign {path}`, or allow the signer's key with `drlctl keys allow NAME KEY --role trainer`"
    if not signature:
        raise UntrustedSigner(f"{path} is not signed: {advice}")
    try:
        found = msgspec.json.decode(signature, type=Signature)
    except (msgspec.MsgspecError, ValueError) as exc:
        raise InvalidBundle(f"{path / SIGNATURE_NAME} is no signature: {exc}; {advice}") from exc
    if found.key not in signers:
        raise UntrustedSigner(f"{path} is signed with the key {found.key[:12]}, which is not trusted here: {advice}")
    if not is_signed(_PURPOSE + manifest, found.signature, found.key):
        raise InvalidBundle(f"{path} was changed after it was signed; copy the bundle again")
