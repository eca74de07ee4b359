"""Tests of the state file by which commands find a running system."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

import msgspec
import psutil
import pytest

from drlctl.runtime.errors import InvalidConfig, PeerLost
from drlctl.runtime.node.launch import RunningNodes
from drlctl.system.cluster import PublishedSystem
from drlctl.system.monitor import Watch
from drlctl.system.state import (
    RunningState,
    find_running,
    read_state,
    remove_state,
    restore_state,
    start_s,
    state_path,
    write_state,
)


def make_state(pid: int | None = None, started_at_s: float | None = None) -> RunningState:
    """The state of a system that this process runs, by default."""
    return RunningState(
        scenario="congested",
        model="digits-cnn",
        pid=pid or os.getpid(),
        started_at_s=started_at_s if started_at_s is not None else start_s(os.getpid()),
        addresses={"device": "tcp://127.0.0.1:1"},
    )


def test_what_is_published_is_found(tmp_path: Path) -> None:
    """The state can be read while it is published, and not after."""
    path = tmp_path / "deep" / "running.json"
    write_state(make_state(), path)
    assert find_running(path) == make_state()
    remove_state(path, os.getpid())
    assert not path.exists()
    with pytest.raises(PeerLost):
        find_running(path)


@pytest.mark.slow
def test_a_dead_process_is_not_found(tmp_path: Path) -> None:
    """The state of a dead process is ignored and can be overwritten."""
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        state = make_state(process.pid, start_s(process.pid))
        path = tmp_path / "running.json"
        path.write_bytes(msgspec.json.encode(state))
        assert read_state(path) == state
        with pytest.raises(InvalidConfig, match=str(process.pid)):
            write_state(make_state(), path)
        process.kill()
    assert read_state(path) is None
    write_state(make_state(), path)
    assert read_state(path) == make_state()


def test_a_recycled_pid_is_not_taken_for_the_launcher(tmp_path: Path) -> None:
    """A process with the same id but another start time does not count as the launcher."""
    path = tmp_path / "running.json"
    path.write_bytes(msgspec.json.encode(make_state(started_at_s=start_s(os.getpid()) - 1000)))
    assert read_state(path) is None


def test_it_is_found_after_the_clock_was_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The state stays valid when the clock is set after boot, as on a Raspberry Pi."""
    write_state(make_state(), tmp_path / "running.json")
    boot_time_s = psutil.boot_time()
    monkeypatch.setattr("psutil._pslinux.boot_time", lambda: boot_time_s + 3600)
    assert read_state(tmp_path / "running.json") == make_state()


def test_another_launchers_file_is_left_alone(tmp_path: Path) -> None:
    """A launcher does not remove another one's state file."""
    path = tmp_path / "running.json"
    write_state(make_state(), path)
    remove_state(path, os.getpid() + 1)
    assert path.exists()


def test_where_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The path comes from the option, $DRLCTL_RUNTIME, or else is in a folder of this user that outlasts the login session."""
    monkeypatch.setenv("DRLCTL_RUNTIME", str(tmp_path / "own"))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    assert state_path(tmp_path / "x.json") == tmp_path / "x.json"
    assert state_path() == tmp_path / "own" / "running.json"
    monkeypatch.delenv("DRLCTL_RUNTIME")
    in_session = state_path()
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    assert state_path() == in_session
    assert state_path().name == "running.json"
    assert str(os.getuid()) in str(state_path())


def test_only_this_user_may_enter_the_folder(tmp_path: Path) -> None:
    """The folder of the state file is private to the user."""
    write_state(make_state(), tmp_path / "private" / "running.json")
    assert stat.S_IMODE((tmp_path / "private").stat().st_mode) == 0o700


def test_a_removed_file_is_written_again(tmp_path: Path) -> None:
    """The periodic check of `drlctl up` publishes the system again after a cleaner has removed the folder."""
    path = tmp_path / "removed" / "running.json"
    with RunningNodes() as nodes:
        Watch(PublishedSystem(nodes, make_state(), None), path)()
    assert find_running(path) == make_state()


def test_restoring_neither_fails_nor_replaces_a_file(tmp_path: Path) -> None:
    taken = tmp_path / "taken"
    taken.write_text("of another system")
    restore_state(make_state(), taken)
    restore_state(make_state(), taken / "running.json")
    assert taken.read_text() == "of another system"
