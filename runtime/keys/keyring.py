"""A folder with the key of this host or user, and the keys of others that may connect.

    own.key         the secret key, 64 hexadecimal digits
    allowed.json    the keys of others, with their names and roles; the node of a site has them in
                    memory instead
    http.token      the password of all pages, and of a device's HTTP requests
    metrics.token   a password of /metrics alone; it is made when the pages are first served

All files are readable by their owner only. Running processes notice changes of `allowed.json`
within CHECK_S.
"""

from __future__ import annotations

import logging
import os
import secrets
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Literal, get_args

import msgspec

from drlctl.runtime.errors import DrlctlError, InvalidConfig
from drlctl.runtime.keys.identity import OwnKey, derive_curve_key, generate_seed
from drlctl.runtime.storage.files import (
    encode_json,
    get_machine_dir,
    get_user_id,
    hold_lock,
    read_file_state,
    read_json,
    write_atomically,
    write_if_changed,
)
from drlctl.runtime.storage.text import decode

log = logging.getLogger(__name__)

CHECK_S = 0.25
METRICS_TOKEN = "metrics.token"  # noqa: S105  # the name of a file
MIN_TOKEN_CHARS = 12

Role = Literal["client", "trainer", "peer", "edge", "operator", "invited"]
"""`client`: sends requests. `trainer`: starts and signs training jobs.
`peer`: a node, which passes requests and training messages on, and fetches models.
`edge`: a node to which a device may send its requests, and which names its devices to a cloud.
`operator`: the controller's host, which signs releases and moves services between edges.
`invited`: a token, or a removed or departed machine, which may only ask a controller to be
admitted.
"""
ROLES: tuple[Role, ...] = get_args(Role)


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """The holder of a key."""

    name: str
    """The holder's name. For a node that takes part in training jobs, it is the node's name."""
    key: str
    roles: tuple[Role, ...]
    is_self: bool = False
    """Whether it is the key of this keyring, which may do everything."""
    addresses: tuple[str, ...] = ()
    """For a server in a site: the addresses at which nodes of the downstream tier reach it."""

    @property
    def is_trusted(self) -> bool:
        """Whether it may do more than ask to join."""
        return self.roles != ("invited",)


_in_memory: dict[str, tuple[Holder, ...]] = {}
"""For a keyring's folder, the keys that this process uses in place of its `allowed.json`.

`hold_allowed` sets them.
"""


class Keyring:
    """The keys in a folder. Raises InvalidConfig if it has no own key."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        try:
            self.own = OwnKey(bytes.fromhex((folder / "own.key").read_text(encoding="ascii")))
        except (OSError, ValueError) as exc:
            raise InvalidConfig(
                f"no key in {folder / 'own.key'} ({getattr(exc, 'strerror', exc)}): restore it from"
                " a backup, or run `drlctl join` with a token of `drlctl token new`; `drlctl token"
                " revoke --member NAME` first frees the name of a lost key"
            ) from exc

        if get_user_id() is not None and (folder / "own.key").stat().st_mode & 0o077:
            log.warning(
                "other users can read the secret key %s: run chmod 600 on it, or replace it",
                folder / "own.key",
            )

        self._self = Holder(name="this key", key=self.own.public, roles=ROLES, is_self=True)
        self._by_curve_key: dict[bytes, Holder] = {}
        self._state: object = None
        """The source of `_by_curve_key` at the last reading.

        It is the tuple in `_in_memory`, or the state of `allowed.json`.
        """
        self._check_at_s = 0.0
        self._reading = threading.Lock()

    def find_holder(self, curve_public: bytes) -> Holder | None:
        """The holder of an X25519 key; None if it may not connect, or not any more."""
        return self._get_holders().get(curve_public)

    def has_name(self, name: str) -> bool:
        """Whether an allowed key has this name."""
        return any(holder.name == name for holder in self._get_holders().values())

    def is_trainer(self, key: str) -> bool:
        """Whether this public key is the own one, or has the role trainer."""
        return any(
            holder.key == key and "trainer" in holder.roles
            for holder in self._get_holders().values()
        )

    def list_edges(self) -> tuple[str, ...]:
        """The addresses of the keys with the role edge."""
        return tuple(
            address
            for holder in self._get_holders().values()
            if "edge" in holder.roles
            for address in holder.addresses
        )

    def read_signers(self) -> frozenset[str]:
        """The public keys whose signatures on releases are trusted.

        These are the keyring's own key, and that of the controller's host.
        """
        return frozenset(
            {
                self.own.public,
                *(each.key for each in read_allowed(self.folder) if "operator" in each.roles),
            }
        )

    def _get_holders(self) -> dict[bytes, Holder]:
        """X25519 key -> its holder."""
        # The file is checked every CHECK_S. A new list in memory applies at once.
        if (
            time.monotonic() >= self._check_at_s
            or _in_memory.get(str(self.folder), self._state) is not self._state
        ):
            self._check_at_s = time.monotonic() + CHECK_S
            self.refresh()
        return self._by_curve_key

    def refresh(self) -> None:
        """Read the list again now, if it has changed.

        If it cannot be read, only the own key is left. Any thread may call it.
        """
        with self._reading:
            self._read()

    def _read(self) -> None:
        state = _in_memory.get(str(self.folder)) or read_file_state(self.folder / "allowed.json")
        if state == self._state:
            self._state = state  # it is equal, but `_get_holders` compares by identity
            return

        try:
            allowed = read_allowed(self.folder)
            by_key = {derive_curve_key(each.key): each for each in allowed if each.roles}
        except DrlctlError as exc:
            log.error("nobody else may connect: %s", exc)
            by_key = {}

        self._by_curve_key = by_key | {self.own.curve_public: self._self}
        self._state = state


def get_keys_dir() -> Path:
    """The default folder of keys: $DRLCTL_KEYS, else the one that `drlctl join` has made."""
    return Path(os.environ.get("DRLCTL_KEYS") or get_machine_dir() / "keys")


def read_own_key() -> OwnKey | None:
    """The key in the default folder, if there is one."""
    if has_key(get_keys_dir()):
        return Keyring(get_keys_dir()).own
    return None


def has_key(folder: Path) -> bool:
    """Whether the folder has a secret key."""
    return (folder / "own.key").exists()


def make_keys(folder: Path) -> None:
    """Write a new secret key and a token into a folder, unless it has a key."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    with hold_lock(folder / ".lock"):
        if not has_key(folder):
            write_atomically(folder / "http.token", secrets.token_urlsafe(24).encode())
            write_atomically(folder / "own.key", generate_seed().hex().encode())


def read_token(folder: Path, name: str = "http.token") -> str:
    """The password of the status pages, or the one in the file METRICS_TOKEN.

    A missing one is replaced. If the new one cannot be saved, only this process knows it.
    """
    path = folder / name
    with suppress(OSError, InvalidConfig):
        token = decode(path.read_bytes(), path, InvalidConfig).strip(" \t\r\n\0")
        if token.isascii() and len(token) >= MIN_TOKEN_CHARS:
            return token

    is_first_use = name == METRICS_TOKEN and not os.path.exists(path)
    log.log(
        logging.DEBUG if is_first_use else logging.WARNING,
        "%s has no password of %d characters or more, so the pages get a new one",
        path,
        MIN_TOKEN_CHARS,
    )
    token = secrets.token_urlsafe(24)
    with suppress(OSError):
        write_atomically(path, token.encode())
    return token


def hold_allowed(folder: Path, holders: tuple[Holder, ...]) -> None:
    """Make this process use these keys in place of the folder's list.

    An empty tuple restores that list.
    """
    if not holders:
        _in_memory.pop(str(folder), None)
    else:
        _in_memory[str(folder)] = holders


def read_allowed(folder: Path) -> tuple[Holder, ...]:
    """The keys of others. Raises InvalidConfig."""
    if (held := _in_memory.get(str(folder))) is not None:
        return held
    path = folder / "allowed.json"
    if path.exists():
        return read_json(path, tuple[Holder, ...], "a list of keys", error=InvalidConfig)
    return ()


def write_allowed(folder: Path, holders: list[Holder]) -> None:
    """Replace the keys of others, also a damaged list.

    Nothing is written if they stay the same. Raises OSError.
    """
    write_if_changed(folder / "allowed.json", encode_json(holders))
