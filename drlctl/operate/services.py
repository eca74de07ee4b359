"""Units of systemd that start a machine's processes at boot, as the present user and in a sandbox."""

from __future__ import annotations

import getpass
import shlex
import subprocess
import sys
import time
from collections.abc import Sequence
from importlib import resources
from pathlib import Path
from typing import NamedTuple

from drlctl.runtime.errors import InvalidConfig, SystemFailure
from drlctl.runtime.files import user_id
from drlctl.runtime.node.launch import Process
from drlctl.site.folder import NODE_NAME

UNIT_DIR = Path("/etc/systemd/system")
START_S = 600.0
"""Enough to load large models."""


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


def start_unit(unit: Unit, logs: Path | None = None) -> Process:
    """Run a unit as a child process, without systemd.  It logs into the folder `logs`, or else to stderr.  Raises SystemFailure."""
    command = [*unit.command, "--exit-with-parent"]
    if logs is None:
        return Process(command, unit.name, START_S, shows_log=True)
    return Process(command, unit.name, START_S, logs / f"{unit.name}.log")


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
