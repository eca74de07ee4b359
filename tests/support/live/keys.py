"""Keyrings for nodes and sockets that a test starts without a site."""

from __future__ import annotations

from pathlib import Path

from drlctl.runtime.keys.keyring import Holder, Role, read_allowed, write_allowed


def allow(folder: Path, name: str, key: str, roles: tuple[Role, ...]) -> None:
    """Let a key connect in these roles, in place of its earlier ones."""
    write_allowed(
        folder,
        [
            *(one for one in read_allowed(folder) if one.key != key),
            Holder(name=name, key=key, roles=roles),
        ],
    )


def revoke(folder: Path, name: str) -> None:
    """Take a key off the list."""
    write_allowed(folder, [one for one in read_allowed(folder) if one.name != name])
