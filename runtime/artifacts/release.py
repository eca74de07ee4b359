"""Releases, which are signed documents that name versions of models and their policies.

A release identifies them by the hashes of their files.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import msgspec

from drlctl.runtime.artifacts.manifest import StoredFile
from drlctl.runtime.errors import InvalidRelease
from drlctl.runtime.keys.identity import OwnKey, is_signed
from drlctl.runtime.messages.common import AtLeastOne, Name, Version
from drlctl.runtime.messages.edges import Address
from drlctl.runtime.messages.releases import Digest
from drlctl.runtime.storage.newer_data import check_format

RELEASE_FORMAT = 1
_PURPOSE = b"drlctl release\n"
"""Prefix of the signed data, so that a signature of something else is not valid for a release."""


class ReleasedModel(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a model. Its manifest has the hashes of its other files."""

    model: Name
    version: Version
    manifest: StoredFile


class ReleasedPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The policy of one model (agents/device/model_policy.py)."""

    digest: Digest
    files: tuple[StoredFile, ...]
    """The files of the policy's bundle.

    With a named policy, they are followed by the cost model of all decisions.
    """
    policy_spec: str = msgspec.field(name="chooser", default="")
    """The name of a heuristic, class or agent that chooses in place of the bundle's network."""

    @property
    def bundle_files(self) -> tuple[StoredFile, ...]:
        """The files of the bundle alone."""
        return self.files[:-1] if self.policy_spec else self.files


class ReleasedMove(msgspec.Struct, frozen=True, kw_only=True):
    """The edge `source` sends its devices to the edge `target`."""

    source: Name
    source_key: str
    """The public key of `source`.

    It keeps the move from applying to a later machine of the same name.
    """
    target: Name
    target_address: Address


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """The models, policies and settings that the nodes of a site run."""

    format: int = RELEASE_FORMAT
    number: AtLeastOne
    models: tuple[ReleasedModel, ...]
    """Empty if the nodes have models of their own."""
    policies: dict[Name, ReleasedPolicy]
    """Model name -> its policy."""
    moves: tuple[ReleasedMove, ...] = ()
    site_config: str = msgspec.field(name="description", default="")
    """The site's settings, as the text of a scenario file (drlctl/site/site_config.py)."""

    def find_move_address(self, name: str, key: str) -> str | None:
        """The address to which the edge with this name and public key sends its devices.

        The result is None if it keeps them.
        """
        return next(
            (
                move.target_address
                for move in self.moves
                if (move.source, move.source_key) == (name, key)
            ),
            None,
        )

    @property
    def versions(self) -> dict[str, str]:
        """Model -> its version."""
        return {one.model: one.version for one in self.models}

    @property
    def policy_files(self) -> list[StoredFile]:
        """The files of all its policies."""
        return [file for policy in self.policies.values() for file in policy.files]

    @property
    def label(self) -> str:
        """Its models with their versions, their policies, and its moves."""
        models = [f"{one.model} {one.version}" for one in self.models]
        moves = [f"{move.source} moved to {move.target}" for move in self.moves]
        policies = [
            f"policy {policy.policy_spec or policy.digest[:12]} for {model}"
            for model, policy in self.policies.items()
        ]
        return ", ".join([*models, *policies, *moves])


class StoredRelease(NamedTuple):
    """A release, and its file."""

    release: Release
    file: StoredFile


class _Signed(msgspec.Struct, frozen=True, kw_only=True):
    release: msgspec.Raw
    key: str = ""
    signature: str = ""


def write_release(release: Release, key: OwnKey) -> bytes:
    """The content of a release's file, signed with `key`."""
    text = msgspec.json.encode(release)
    return (
        msgspec.json.encode(
            _Signed(release=msgspec.Raw(text), key=key.public, signature=key.sign(_PURPOSE + text))
        )
        + b"\n"
    )


def read_release(data: bytes, origin: object = "the release") -> Release:
    """Decode the release in a file without checking its signature.

    Raises InvalidRelease, and NewerFormat with the name `origin`.
    """
    with _blame_file():
        text = msgspec.json.decode(data, type=_Signed).release
    check_format(text, RELEASE_FORMAT, origin)
    with _blame_file():
        return msgspec.json.decode(text, type=Release)


@contextmanager
def _blame_file() -> Iterator[None]:
    try:
        yield
    except (msgspec.MsgspecError, ValueError, RecursionError) as exc:
        raise InvalidRelease(f"the file is no release: {exc}") from exc


def is_signed_by(data: bytes, signers: Collection[str]) -> bool:
    """Whether one of these public keys has signed a file that `read_release` accepts."""
    signed = msgspec.json.decode(data, type=_Signed)
    return signed.key in signers and is_signed(
        _PURPOSE + bytes(signed.release), signed.signature, signed.key
    )
