"""Tests of the folder with keys."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.keys.identity import OwnKey, derive_curve_key, generate_seed
from drlctl.runtime.keys.keyring import CHECK_S, ROLES, Keyring, make_keys
from tests.support.live.keys import allow, revoke
from tests.support.live.waiting import wait_until

OTHER = OwnKey(generate_seed()).public


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with a new key."""
    make_keys(tmp_path / "keys")
    return tmp_path / "keys"


@pytest.mark.slow
def test_a_running_process_notices_changes(folder: Path) -> None:
    """An allowed key has its roles, and a revoked one is unknown."""
    ring = Keyring(folder)
    assert ring.find_holder(derive_curve_key(OTHER)) is None
    allow(folder, "edge", OTHER, ("peer",))
    wait_until(
        lambda: ring.find_holder(derive_curve_key(OTHER)) is not None,
        "the key to be known",
        10 * CHECK_S,
    )
    assert ring.find_holder(derive_curve_key(OTHER)).roles == ("peer",)  # type: ignore[union-attr]
    revoke(folder, "edge")
    wait_until(
        lambda: ring.find_holder(derive_curve_key(OTHER)) is None,
        "the key to be revoked",
        10 * CHECK_S,
    )


def test_the_own_key_may_do_everything(folder: Path) -> None:
    """So one key on several hosts of one person is enough, even if the list is damaged."""
    (folder / "allowed.json").write_text("[{]")
    ring = Keyring(folder)
    own = ring.find_holder(ring.own.curve_public)
    assert own is not None
    assert own.roles == ROLES


def test_a_damaged_list_allows_nobody(folder: Path) -> None:
    """Whatever it contained."""
    allow(folder, "edge", OTHER, ("peer",))
    (folder / "allowed.json").write_text(
        (folder / "allowed.json").read_text().replace(OTHER, OTHER[:-1])
    )
    assert Keyring(folder).find_holder(derive_curve_key(OTHER)) is None


def test_files_are_secret(folder: Path) -> None:
    """Other users can read neither the folder nor its files."""
    allow(folder, "edge", OTHER, ("peer",))
    assert {path.stat().st_mode & 0o077 for path in (folder, *folder.iterdir())} == {0}


def test_a_key_is_never_replaced_and_a_missing_one_is_named(folder: Path, tmp_path: Path) -> None:
    before = Keyring(folder).own.public
    make_keys(folder)
    assert Keyring(folder).own.public == before
    with pytest.raises(InvalidConfig, match="drlctl token new"):
        Keyring(tmp_path)
