"""The state file of a running system, in which other commands find its addresses.

It is one JSON file, written atomically and removed at the end.  If a process was killed, its file is recognised by the pid and ignored.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec
import psutil

from drlctl.runtime.errors import InvalidConfig, PeerLost
from drlctl.runtime.files import private_temporary_dir, user_id, write_json
from drlctl.runtime.messages import TIERS
from drlctl.serving.site.folder import NODE_NAME, machine_dir, site_dir

STATE_NAME = "running.json"


class RunningState(msgspec.Struct, frozen=True, kw_only=True):
    """The addresses, model and launcher of a running system."""

    scenario: str
    model: str
    pid: int
    """Process id of the launcher."""
    started_at_s: float
    """Start time of that process, from `start_s`.  A later process with the same pid has another one."""
    addresses: dict[str, str]
    """Node -> its address."""
    chain: tuple[str, str, str] = TIERS
    """Names of the device that clients use, of its home edge, and of the cloud."""
    controller: str = ""
    """Address of the controller; empty if the device decides by itself."""
    deadline_s: float = 0.0
    """Deadline of the scenario's requests."""


def state_path(explicit: Path | None = None) -> Path:
    """The state file: `explicit`, else running.json in $DRLCTL_RUNTIME or in this user's folder in /tmp.

    It is not in $XDG_RUNTIME_DIR, because that is removed when the user logs out, and jobs of cron do not know it.
    """
    return explicit or Path(os.environ.get("DRLCTL_RUNTIME") or private_temporary_dir()) / STATE_NAME


def start_s(pid: int) -> float:
    """Start time of a process in seconds since the host booted, which does not change when the clock is set.

    On systems without /proc (not Linux) it is the time of day.  Raises psutil.NoSuchProcess.
    """
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return float(psutil.Process(pid).create_time())
    return int(fields[19]) / os.sysconf("SC_CLK_TCK")  # field 22 of proc_pid_stat(5); the program's name, field 2, may have blanks


def write_state(state: RunningState, path: Path) -> None:
    """Publish a running system.  Raises InvalidConfig if another running system is published there."""
    check_unpublished(path)
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_json(path, state)


def restore_state(state: RunningState, path: Path) -> None:
    """Publish a running system again if its file is gone, because cleaners of /tmp remove old files."""
    with contextlib.suppress(OSError, InvalidConfig):  # the system serves without the file, and the next call tries again
        if not path.exists():
            write_state(state, path)


def check_unpublished(path: Path) -> None:
    """Raise InvalidConfig if another process's running system is published there."""
    other = read_state(path)
    if other is not None and other.pid != os.getpid():
        raise InvalidConfig(f"{path}: process {other.pid} already runs {other.scenario!r}; stop it, or give another --state file")


def read_state(path: Path) -> RunningState | None:
    """The published system; None if there is none, or its process has ended.  Raises InvalidConfig for a file of another kind."""
    try:
        owner = path.stat().st_uid
        state = msgspec.json.decode(path.read_bytes(), type=RunningState)
    except OSError:
        return None
    except (msgspec.MsgspecError, UnicodeDecodeError) as exc:
        raise InvalidConfig(f"{path} is not a state file: {exc}; remove it") from exc
    if user_id() is not None and owner not in (user_id(), 0):
        raise InvalidConfig(f"{path} belongs to user {owner}, so its addresses cannot be trusted; give another --state file")
    return state if _runs(state) else None


def find_running(path: Path) -> RunningState:
    """The published system; in place of the default one, also this machine's node of a site.  Raises PeerLost if none runs."""
    state = read_state(path)
    for folder in (machine_dir(), site_dir() / NODE_NAME) if path == state_path() else ():
        state = state or read_state(folder / STATE_NAME)
    if state is None:
        raise PeerLost(f"no system is running (none is published in {path}); start one, or give the --address of a device")
    return state


def remove_state(path: Path, pid: int) -> None:
    """Remove the state file, unless it is that of another running process."""
    state = read_state(path)
    if state is None or state.pid == pid:
        path.unlink(missing_ok=True)


def _runs(state: RunningState) -> bool:
    try:
        return start_s(state.pid) == state.started_at_s
    except psutil.Error:
        return False
