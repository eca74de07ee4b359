"""Tests of writing files and folders atomically."""

from __future__ import annotations

import errno
import fcntl
import os
import pwd
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from drlctl.runtime.errors import InvalidConfig, InvalidProfile
from drlctl.runtime.storage import files
from drlctl.runtime.storage.files import (
    get_cache_dir,
    get_models_dir,
    hold_lock,
    make_private_temporary_dir,
    read_json,
    replace_atomically,
    replace_directory,
    resolve_below,
    write_atomically,
    write_json,
)


def _content(path: Path) -> dict[str, bytes]:
    return {entry.name: entry.read_bytes() for entry in path.iterdir()}


def test_a_new_folder_appears_whole(tmp_path: Path) -> None:
    """A new folder has all files, and no temporary ones are left."""
    replace_directory(tmp_path / "deep" / "bundle", {"a": b"1", "b": b"2"})
    assert _content(tmp_path / "deep" / "bundle") == {"a": b"1", "b": b"2"}
    assert [entry.name for entry in (tmp_path / "deep").iterdir()] == ["bundle"]


@pytest.mark.parametrize("can_exchange", [True, False])
def test_an_old_folder_is_replaced_by_exactly_the_new_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, can_exchange: bool
) -> None:
    """Replacing a folder leaves only the new files, with and without atomic exchange."""
    if not can_exchange:
        # The kernel returns EINVAL for an unknown flag.
        monkeypatch.setattr(files, "_RENAME_EXCHANGE", 1 << 20)
    path = tmp_path / "bundle"
    replace_directory(path, {"a": b"old", "stale": b"old"})
    replace_directory(path, {"a": b"new"})
    assert _content(path) == {"a": b"new"}
    assert [entry.name for entry in tmp_path.iterdir()] == ["bundle"]


def test_ctrl_c_between_two_renames_keeps_the_old_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "bundle"
    replace_directory(path, {"a": b"old"})
    rename = os.rename

    def interrupt(source: Path, target: Path) -> None:
        rename(source, target)
        if source == path:
            raise KeyboardInterrupt

    monkeypatch.setattr(files, "_RENAME_EXCHANGE", 1 << 20)
    monkeypatch.setattr(os, "rename", interrupt)
    with pytest.raises(KeyboardInterrupt):
        replace_directory(path, {"a": b"new"})
    assert _content(path) == {"a": b"old"}


def test_files_are_for_their_owner(tmp_path: Path) -> None:
    """No other user can read or replace them, whatever the umask."""
    before = os.umask(0)
    try:
        replace_directory(tmp_path / "bundle", {"a": b"1"})
        write_atomically(tmp_path / "file", b"2")
    finally:
        os.umask(before)
    paths = (tmp_path / "bundle", tmp_path / "bundle" / "a", tmp_path / "file")
    assert [path.stat().st_mode & 0o077 for path in paths] == [0, 0, 0]


@pytest.mark.parametrize(
    "name", ["", ".", "..", "a/../../x", "/etc/passwd", "link/passwd", "loop/x", "null\0byte"]
)
def test_names_that_lead_out_of_a_folder(tmp_path: Path, name: str) -> None:
    """Absolute names, `..` and symbolic links do not reach other files."""
    (tmp_path / "link").symlink_to("/etc")
    (tmp_path / "loop").symlink_to("loop")
    assert resolve_below(tmp_path, name) is None
    assert resolve_below(tmp_path, "deep/file") == tmp_path.resolve() / "deep" / "file"


def test_a_failed_write_keeps_the_old_folder(tmp_path: Path) -> None:
    """If a file cannot be written, the old folder stays as it was."""
    path = tmp_path / "bundle"
    replace_directory(path, {"a": b"old"})
    with pytest.raises(OSError, match="too long"):
        replace_directory(path, {"a": b"new", "x" * 300: b""})
    assert _content(path) == {"a": b"old"}
    assert [entry.name for entry in tmp_path.iterdir()] == ["bundle"]


def refusing(code: int) -> Callable[..., None]:
    """A system call that the file system does not support."""

    def refuse(*arguments: object, **options: object) -> None:
        raise OSError(code, os.strerror(code))

    return refuse


@pytest.mark.parametrize(("call", "code"), [("chmod", errno.EPERM), ("fsync", errno.EINVAL)])
def test_simple_file_systems_are_supported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, code: int
) -> None:
    """Files can be written on file systems without permissions or folder synchronisation."""
    monkeypatch.setattr(os, call, refusing(code))
    write_atomically(tmp_path / "profile.json", b"{}")
    replace_directory(tmp_path / "bundle", {"a": b"1"})
    replace_directory(tmp_path / "bundle", {"a": b"2"})
    assert (tmp_path / "profile.json").read_bytes() == b"{}"
    assert _content(tmp_path / "bundle") == {"a": b"2"}
    assert len(list(tmp_path.iterdir())) == 2


def test_a_broken_disk_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After an I/O error, the old file stays as it was."""
    write_atomically(tmp_path / "x", b"old")
    monkeypatch.setattr(os, "fsync", refusing(errno.EIO))
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        write_atomically(tmp_path / "x", b"new")
    assert _content(tmp_path) == {"x": b"old"}


def test_a_lock_has_one_holder(tmp_path: Path) -> None:
    """A lock has one holder, and is released after the block."""
    path = tmp_path / "lock"
    with hold_lock(path), pytest.raises(BlockingIOError), hold_lock(path, wait=False):
        pass
    with hold_lock(path, wait=False):
        pass


def test_a_file_system_without_locks_stops_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On file systems without locks, the block runs without one."""
    monkeypatch.setattr(fcntl, "flock", refusing(errno.ENOLCK))
    with hold_lock(tmp_path / "lock", wait=False):
        pass


def test_the_cache_of_a_user_without_a_home_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a home folder, the cache is in a private temporary folder."""

    def unknown(number: int) -> None:
        raise KeyError(f"getpwuid(): uid not found: {number}")

    monkeypatch.setattr(pwd, "getpwuid", unknown)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for name in ("HOME", "XDG_CACHE_HOME", "DRLCTL_CACHE"):
        monkeypatch.delenv(name, raising=False)
    assert get_cache_dir() == make_private_temporary_dir() / "cache"
    assert make_private_temporary_dir().parent == tmp_path


def test_a_folder_of_another_user_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A temporary folder of another user is refused."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (tmp_path / "theirs").mkdir()
    (tmp_path / f"drlctl-{os.getuid()}").symlink_to(tmp_path / "theirs")
    with pytest.raises(InvalidConfig, match="another user"):
        make_private_temporary_dir()


def test_what_is_written_is_read(tmp_path: Path) -> None:
    """A JSON file has the same value after writing and reading."""
    path = tmp_path / "new" / "sizes.json"
    write_json(path, {"a": 1})
    assert read_json(path, dict[str, int], "a list of sizes") == {"a": 1}


@pytest.mark.parametrize("data", [None, b"", b"\xff", b'{"a": "text"}', b"[" * 100_000])
def test_a_bad_file_is_the_callers_error(tmp_path: Path, data: bytes | None) -> None:
    """The error for an invalid file names the file, the expected contents and the remedy."""
    path = tmp_path / "sizes.json"
    if data is not None:
        path.write_bytes(data)
    with pytest.raises(InvalidProfile, match=r"a list of sizes.*; measure them again") as caught:
        read_json(
            path, dict[str, int], "a list of sizes", error=InvalidProfile, fix="measure them again"
        )
    assert str(path) in str(caught.value)


def test_own_models_are_outside_the_cache_unless_only_that_is_set(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each variable comes before the earlier ones."""
    monkeypatch.delenv("DRLCTL_CACHE", raising=False)
    monkeypatch.delenv("XDG_DATA_HOME")
    folders = {
        "HOME": "/set/.local/share/drlctl/models",
        "XDG_DATA_HOME": "/set/drlctl/models",
        "DRLCTL_CACHE": "/set/models",
        "DRLCTL_MODELS": "/set",
    }
    for variable, folder in folders.items():
        monkeypatch.setenv(variable, "/set")
        assert get_models_dir() == Path(folder)


def test_a_file_stays_private_if_its_writer_replaces_the_temporary_one(tmp_path: Path) -> None:
    (tmp_path / "own").write_bytes(b"weights")
    (tmp_path / "own").chmod(0o644)
    with replace_atomically(tmp_path / "file") as temporary:
        (tmp_path / "own").replace(temporary)
    assert (tmp_path / "file").read_bytes() == b"weights"
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600
