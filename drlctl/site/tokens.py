"""Tokens for joining a site.

A token is one word. It has the controller's address and key, and a secret key that the controller
admits for a while.

A machine connects with that secret key, so CURVE proves both sides to each other, and the token
itself is never sent.
"""

from __future__ import annotations

import base64
import zlib
from typing import Annotated

import msgspec

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.keys.identity import OwnKey
from drlctl.runtime.messages.site import Host, MemberKind

MAX_HOSTS = 4
_Key = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class Token(msgspec.Struct, frozen=True, array_like=True):
    """The content of a token."""

    tier: MemberKind
    """Only informs the user. The controller's own record of the token decides the tier."""
    controller: _Key
    """The controller's public key."""
    hosts: Annotated[tuple[Host, ...], msgspec.Meta(min_length=1, max_length=MAX_HOSTS)]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    seed: _Key

    @property
    def key(self) -> OwnKey:
        """The secret key."""
        return OwnKey(self.seed)


def encode_token(token: Token) -> str:
    """The tier, a dot, and Base64 of the content with a checksum against errors in copying."""
    data = msgspec.msgpack.encode(token)
    encoded = base64.urlsafe_b64encode(data + _compute_checksum(data)).decode().rstrip("=")
    return f"{token.tier}.{encoded}"


def decode_token(text: str) -> Token:
    """The token in a text, which may be broken into lines. Raises InvalidInput."""
    try:
        data = base64.urlsafe_b64decode("".join(text.split()).rpartition(".")[2] + "==")
        if data[-4:] != _compute_checksum(data[:-4]):
            raise ValueError("wrong checksum")
        return msgspec.msgpack.decode(data[:-4], type=Token)
    except (ValueError, msgspec.MsgspecError) as exc:
        raise InvalidInput(
            f"these {len(text)} characters are not a whole token: copy it again, or make one with"
            " `drlctl token new` beside the controller"
        ) from exc


def to_sign(token_key: str) -> bytes:
    """The bytes that a machine signs to join with the token of this public key.

    They have a prefix, because keys sign other things too.
    """
    return f"drlctl join {token_key}".encode()


def _compute_checksum(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(4)
