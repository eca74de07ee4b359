"""$DRLCTL_MODELS moves only the models, and a site that was stored beside them is kept."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.operate import systemd_units
from drlctl.operate.founding import prepare_site
from drlctl.operate.relocation import move_to_data_dir
from drlctl.runtime.keys.keyring import Keyring, get_keys_dir, make_keys
from drlctl.runtime.storage import files
from drlctl.runtime.storage.files import get_machine_dir
from drlctl.site.folder import RELEASES_NAME, get_lasting_site_dir, occupy
from tests.support.live.cli import invoke_cli

pytestmark = pytest.mark.slow


@pytest.fixture
def disk(tmp_path: Path, empty_host: None, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder above the models."""
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "disk" / "models"))
    return tmp_path / "disk"


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data" / "drlctl"


def read_key(folder: Path) -> str:
    return Keyring(folder / "keys").own.public


def test_the_models_folder_moves_nothing_else(disk: Path, data: Path) -> None:
    (disk / "site").mkdir(parents=True)
    (disk / "site" / "index.html").touch()
    move_to_data_dir("site")
    assert (get_lasting_site_dir(), get_machine_dir()) == (data / "site", data / "machine")
    assert get_keys_dir() == data / "machine" / "keys"
    assert (disk / "site" / "index.html").exists()


def test_a_stored_site_and_machine_are_found_and_moved_once_they_have_stopped(
    disk: Path, data: Path
) -> None:
    prepare_site(disk / "site")
    make_keys(disk / "machine" / "keys")
    keys = [read_key(disk / name) for name in ("site", "machine")]
    (data / "site" / "up").mkdir(parents=True)
    with occupy(disk / "site" / RELEASES_NAME, ""):
        move_to_data_dir("site")
    assert (get_lasting_site_dir(), get_machine_dir()) == (disk / "site", disk / "machine")

    move_to_data_dir("site")
    move_to_data_dir("machine")
    assert (get_lasting_site_dir(), get_machine_dir()) == (data / "site", data / "machine")
    assert [read_key(data / name) for name in ("site", "machine")] == keys
    assert list(disk.iterdir()) == []


@pytest.mark.parametrize("reason", ["service", "own file"])
def test_a_site_that_must_stay_is_linked(
    reason: str, disk: Path, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare_site(disk / "site")
    with monkeypatch.context() as patch:
        patch.setattr(systemd_units, "is_installed", lambda _: reason == "service")
        if reason == "own file":
            (disk / "site" / "notes.txt").touch()
        move_to_data_dir("site")

    monkeypatch.delenv("DRLCTL_MODELS")
    assert get_lasting_site_dir().resolve() == disk / "site"
    assert invoke_cli("down", "--uninstall", "--yes").exit_code == 0
    assert not (disk / "site" / "keys").exists()
    assert (data / "site").is_symlink() == (reason == "own file")


def test_neither_of_two_sites_is_lost(disk: Path, data: Path) -> None:
    for folder in (disk, data):
        prepare_site(folder / "site")
    move_to_data_dir("site")
    assert get_lasting_site_dir() == disk / "site"
    assert read_key(disk / "site") != read_key(data / "site")


def test_the_site_of_another_user_is_left_alone(
    disk: Path, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare_site(disk / "site")
    monkeypatch.setattr(files, "get_user_id", lambda: disk.stat().st_uid + 1)
    move_to_data_dir("site")
    assert get_lasting_site_dir() == data / "site"
    assert (disk / "site" / "keys").exists()
