"""A machine's processes: as children of a command, or as units of systemd that start at boot, as the present user and in a sandbox."""

from __future__ import annotations

import getpass
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from importlib import resources
from pathlib import Path
from typing import NamedTuple

from drlctl.operate.restarts import keep_running
from drlctl.runtime.errors import InvalidConfig, SystemFailure
from drlctl.runtime.files import user_id
from drlctl.runtime.host.child import Process
from drlctl.site.folder import NODE_NAME

UNIT_DIR = Path("/etc/systemd/system")
START_S = 600.0
"""Enough to load large models."""
HEAD_START_S = 4.0
"""Longest time that a node has the host to itself.  If it has lost its release, it needs the controller."""


class Unit(NamedTuple):
    """One process of drlctl."""

    name: str
    """Without `drlctl-` and `.service`."""
    arguments: Sequence[str]
    folder: Path
    """The only one that it may write."""
    hidden: Sequence[Path] = ()
    """Folders in that one which it may not read."""

    @property
    def command(self) -> list[str]:
        """The program and its arguments."""
        return [sys.executable, "-P", "-m", "drlctl", *self.arguments]

    @property
    def file_name(self) -> str:
        """The name of the unit in systemd."""
        return f"drlctl-{self.name}.service"


def controller_unit(folder: Path) -> Unit:
    """The controller of the site in this folder."""
    return Unit("controller", ["serve", "--site", str(folder)], folder, [folder / NODE_NAME])


def node_unit(folder: Path) -> Unit:
    """The node of the machine with this folder."""
    return Unit("node", ["join", "--folder", str(folder)], folder)


def start_unit(unit: Unit, logs: Path | None = None, *, waits: bool = True) -> Process:
    """Run a unit as a child process, without systemd.  It logs into the folder `logs`, or else to stderr.  Raises SystemFailure."""
    log = logs / f"{unit.name}.log" if logs else None
    return Process([*unit.command, "--exit-with-parent"], unit.name, START_S, log, shows_log=not logs, waits=waits)


def run_units(prepare: Callable[[], Sequence[Unit]], on_ready: Callable[[], None], first: Unit | None) -> None:
    """Run the units that `prepare` returns until SIGTERM or SIGINT, and start one again that ends.  Raises SystemFailure at the start.

    `first`: a node that needs no preparation.  It starts before anything else, because requests wait for it.
    """
    with ExitStack() as stack:
        processes = []
        if first is not None:
            early = start_unit(first, waits=False)
            stack.callback(early.stop)
            early.wait_for_output(HEAD_START_S)
        units = prepare()
        if first not in units:  # the node was removed from the site
            stack.close()
        for unit in units:
            processes.append(early if unit == first else start_unit(unit, waits=False))
            stack.callback(processes[-1].stop)
            processes[-1].wait_until_ready()
        keep_running(processes, on_ready)


def unit_text(unit: Unit, user: str) -> str:
    """The unit's file.  It sees nothing of the home folders but its own folder, Python, and this package."""
    package = Path(__file__).parents[2]
    readable = dict.fromkeys([Path(sys.prefix), Path(sys.base_prefix), package])
    own = [
        f"User={user}",
        f"ExecStart={_words(unit.command).replace('$', '$$')}",
        f"Environment={_words([f'DRLCTL_CACHE={unit.folder}/cache'])}",
        f"BindPaths={_words([unit.folder])}",
        f"ReadWritePaths={_words([unit.folder])}",
        f"BindReadOnlyPaths={_words(list(readable))}",
        *([f"InaccessiblePaths={_words([f'-{path}' for path in unit.hidden])}"] if unit.hidden else []),
    ]
    template = resources.files(__package__).joinpath("unit.service").read_text(encoding="utf-8")
    return template.format(name=unit.name, own="\n".join(own))


def check_systemd() -> None:
    """Raise InvalidConfig unless systemd manages this host.  Source of the test: sd_booted(3)."""
    if not Path("/run/systemd/system").is_dir():
        raise InvalidConfig("--service needs a host that was started with systemd; without the option, drlctl runs in the foreground")


def install(units: Sequence[Unit]) -> None:
    """Install the units, enable them, and wait until they run.  It asks sudo for the right.  Raises SystemFailure."""
    for unit in units:
        _as_root("install", "--mode=644", "/dev/stdin", str(UNIT_DIR / unit.file_name), text=unit_text(unit, getpass.getuser()))
    _as_root("systemctl", "daemon-reload")
    for unit in units:
        _as_root("systemctl", "enable", "--quiet", unit.file_name)
        _restart(unit.file_name)


def _restart(name: str) -> None:
    """If the unit does not start, show its log, which has the reason."""
    began_s = time.time()
    try:
        _as_root("systemctl", "restart", "--quiet", name)
    except SystemFailure as exc:
        _as_root("journalctl", "--no-pager", "--output=cat", "--lines=20", f"--since=@{began_s:.3f}", f"--unit={name}")
        raise SystemFailure(
            f"{name} has not started; its log is above. systemd tries again every 2 s, until `sudo systemctl disable --now {name}`"
        ) from exc


def _as_root(*command: str, text: str = "") -> None:
    command = command if user_id() == 0 else ("sudo", *command)
    try:
        subprocess.run(command, input=text, text=True, check=True)
    except (OSError, subprocess.CalledProcessError) as exc:
        raise SystemFailure(f"`{shlex.join(command)}` has failed") from exc


def _words(words: Sequence[object]) -> str:
    """Quoted for a unit's file.  Source: systemd.syntax(7), "Quoting", and systemd.unit(5), "Specifiers"."""
    escapes = str.maketrans({"\\": "\\\\", '"': '\\"', "%": "%%", "\n": "\\n"})
    return " ".join(f'"{str(word).translate(escapes)}"' for word in words)
