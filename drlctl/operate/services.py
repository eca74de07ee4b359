"""A machine's processes, and how they run as children of a command.

systemd_units.py runs them as services.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from drlctl.operate.restarts import keep_running
from drlctl.runtime.console.output import ProgressLine
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.child import Process
from drlctl.runtime.host.launcher import PYTHON_MODULE, Launcher
from drlctl.runtime.keys.keyring import get_keys_dir
from drlctl.runtime.storage.files import get_machine_dir
from drlctl.site.folder import NODE_NAME, get_lasting_site_dir
from drlctl.site.machine import Machine, read_machine

FRONTENDS = ("cameras", "frigate")
"""The commands that can run as services beside a device."""
START_S = 600.0
"""Longest wait for a process to start, in which it can load large models."""
HEAD_START_S = 10.0
"""Longest time that a node starts alone, before the other processes.

A node that has lost its release needs the controller.
"""


class Unit(NamedTuple):
    """One process of drlctl."""

    name: str
    """The unit's name, without `drlctl-` and `.service`."""
    arguments: Sequence[str]
    folder: Path
    """The folder of its site or machine. The process may write only there, and to `shared`."""
    hidden: Sequence[Path] = ()
    """Subfolders of `folder` that the process may not read."""
    shared: Sequence[Path] = ()
    variables: Mapping[str, str] = MappingProxyType({})
    """Environment variables of the service."""
    readable: Sequence[Path] = ()
    """Further files and folders that it reads."""
    needs_devices: bool = False
    """Whether it opens files in /dev, as for a USB camera."""

    @property
    def command(self) -> list[str]:
        """The program and its arguments."""
        return [*PYTHON_MODULE, "drlctl", *self.arguments]

    @property
    def file_name(self) -> str:
        """The name of the unit in systemd."""
        return f"drlctl-{self.name}.service"


def make_controller_unit(folder: Path) -> Unit:
    """The controller of the site in this folder."""
    return Unit("controller", ["serve", "--site", str(folder)], folder, [folder / NODE_NAME])


def make_node_unit(folder: Path) -> Unit:
    """The node of the machine with this folder."""
    return Unit("node", ["join", "--folder", str(folder)], folder)


def make_frontend_unit(
    name: str, folder: Path, options: Sequence[str] = (), shared: Sequence[Path] = ()
) -> Unit:
    """One of FRONTENDS, for the device or client with this folder.

    `shared`: the folders that its options name.
    """
    variables = {"DRLCTL_MACHINE": str(folder)}
    if os.environ.get("DRLCTL_KEYS"):
        keys = get_keys_dir().absolute()
        variables["DRLCTL_KEYS"] = str(keys)
        shared = [*shared, keys]
    return Unit(name, [name, *options], folder, shared=shared, variables=variables)


def find_frontend_machine(address: str, purpose: str) -> tuple[Path, Machine]:
    """This host's device, or the machine with the key for the one at `address`, and its folder.

    Raises InvalidConfig, which names `purpose`, if there is none. The site of `drlctl up` does not
    last, so it is none.
    """
    for folder in (get_lasting_site_dir() / NODE_NAME, get_machine_dir()):
        machine = read_machine(folder)
        has_keys = bool(address) and folder == get_machine_dir()
        if machine is not None and (machine.membership.tier == "device" or has_keys):
            return folder.absolute(), machine
    raise InvalidConfig(
        f"{purpose} needs this user's device on this host, and there is none; first run `drlctl"
        " join TOKEN --service`, or join as a client and give the device's --address"
    )


def list_units(folder: Path) -> list[Unit]:
    """The units that the folder of a site or a machine can have, in the order in which to stop."""
    return [
        *(make_frontend_unit(name, folder) for name in FRONTENDS),
        *(make_frontend_unit(name, folder / NODE_NAME) for name in FRONTENDS),
        make_node_unit(folder),
        make_node_unit(folder / NODE_NAME),
        make_controller_unit(folder),
    ]


def start_unit(
    unit: Unit, logs: Path | None = None, *, waits: bool = True, launcher: Launcher | None = None
) -> Process:
    """Run a unit as a child process, without systemd.

    It logs into the folder `logs`, or else to stderr. Raises SystemFailure.
    """
    log = logs / f"{unit.name}.log" if logs else None
    command = [*unit.command, "--exit-with-parent"]
    with _show_start(unit):
        return Process(
            command, unit.name, START_S, log, shows_log=not logs, waits=waits, launcher=launcher
        )


def _show_start(unit: Unit) -> ProgressLine:
    return ProgressLine(f"starting {unit.name}")


def run_units(
    prepare: Callable[[], Sequence[Unit]], on_ready: Callable[[], None], first: Unit | None
) -> None:
    """Run the units that `prepare` returns until SIGTERM or SIGINT, and start one again that ends.

    Raises SystemFailure at the start.

    `first`: a node that needs no preparation. It starts before anything else, because requests wait
    for it.
    """
    with ExitStack() as stack:
        processes = []
        if first is not None:
            early = start_unit(first, waits=False)
            stack.callback(early.stop)
            with _show_start(first):
                early.wait_for_output(HEAD_START_S)

        units = prepare()
        if first not in units:  # the node was removed from the site
            stack.close()

        for unit in units:
            processes.append(early if unit == first else start_unit(unit, waits=False))
            stack.callback(processes[-1].stop)
            with _show_start(unit):
                processes[-1].wait_until_ready()
        keep_running(processes, on_ready)


def check_systemd() -> None:
    """Raise InvalidConfig unless systemd manages this host. Source of the test: sd_booted(3)."""
    if not Path("/run/systemd/system").is_dir():
        raise InvalidConfig(
            "--service needs a host that was started with systemd; without the option, drlctl runs"
            " in the foreground"
        )
