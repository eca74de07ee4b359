"""`drlctl down`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.runtime.console.output import ProgressLine, pause_progress, print_text

if TYPE_CHECKING:
    from drlctl.operate.services import Unit


def command(
    folder: Annotated[
        Path | None,
        typer.Argument(
            help=(
                "Folder of one site, or of one machine that has joined a site [default: the usual"
                " folders of both]."
            ),
            show_default=False,
        ),
    ] = None,
    uninstall: Annotated[
        bool,
        typer.Option(
            "--uninstall",
            help=(
                "Also delete the systemd services, and the keys, releases and other files that"
                " drlctl has made in the folders. Your own files and models are kept."
            ),
        ),
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Uninstall without asking.")] = False,
) -> None:
    """Stop the site or the node on this host, or uninstall it.

    It stops `drlctl up`, `init` and `join`, including their systemd services, which then stay off
    after a reboot. Nodes finish their requests first. To start again, run `drlctl init` or `drlctl
    join`, with --service if you want one. It also stops the services of `drlctl cameras` and
    `drlctl frigate`.
    """
    from drlctl.operate import systemd_units
    from drlctl.runtime.host.platforms import require_posix
    from drlctl.runtime.storage.files import get_machine_dir
    from drlctl.site.folder import get_lasting_site_dir

    require_posix()
    given = [folder] if folder else [get_lasting_site_dir(), get_machine_dir()]
    folders = [each.absolute() for each in given]
    # A service may know a folder by the target of its link.
    names = dict.fromkeys([*folders, *(each.resolve() for each in folders)])
    units = [unit for each in names for unit in _list_services(each)]
    to_delete = list(filter(_has_state, folders)) if uninstall else []
    if to_delete and not yes:
        listed = " and ".join(map(str, to_delete))
        with pause_progress():
            typer.confirm(f"Delete all keys and releases in {listed}?", abort=True)

    for unit in units:
        systemd_units.disable(unit)
        print_text(f"stopped {unit.file_name}")
    if not uninstall and any(unit.name == "frigate" for unit in units):
        print_text(
            "Frigate now sees no objects. To resume, repeat your `drlctl frigate --service`"
            " command, and then restart Frigate."
        )
    if not uninstall and any(unit.name == "cameras" for unit in units):
        print_text("To resume the cameras, repeat your `drlctl cameras FILE --service` command.")
    num_stopped = [_stop_commands(each) for each in folders]

    if uninstall:
        _uninstall(units, to_delete)
    if not (units or any(num_stopped) or to_delete):
        print_text(f"nothing is running in {' or '.join(map(str, folders))}")


def _list_services(folder: Path) -> list[Unit]:
    """The installed units of a site or a machine, in the order in which to stop."""
    from drlctl.operate.services import list_units
    from drlctl.operate.systemd_units import is_installed

    return list(filter(is_installed, list_units(folder)))


def _has_state(folder: Path) -> bool:
    """Whether drlctl has made this folder, for a site, a machine or a disk image."""
    from drlctl.site.first_boot import FIRST_BOOT_NAME
    from drlctl.site.machine import MACHINE_NAME
    from drlctl.site.members import has_members

    is_machine = any((folder / name).exists() for name in (MACHINE_NAME, FIRST_BOOT_NAME))
    return is_machine or has_members(folder)


def _stop_commands(folder: Path) -> int:
    """Stop the commands that run in a folder, and count them.

    Raises SystemFailure if a process remains.
    """
    from drlctl.operate.stopping import stop_command
    from drlctl.runtime.errors import SystemFailure
    from drlctl.site.folder import NODE_NAME, UP_NAME, is_occupied, is_served

    places = {folder / UP_NAME: "`drlctl up`", folder: f"the processes of {folder}"}
    with ProgressLine("waiting for the nodes to finish their requests"):
        stopped = list(filter(stop_command, places))
    for place in stopped:
        print_text(f"stopped {places[place]}")

    if is_served(folder) or any(map(is_occupied, (folder, folder / NODE_NAME, folder / UP_NAME))):
        raise SystemFailure(
            f"a process is still using {folder}, and this command cannot stop it; stop it where it"
            " was started, such as in its terminal or container"
        )
    return len(stopped)


def _uninstall(units: list[Unit], folders: list[Path]) -> None:
    """Delete stopped services, and drlctl's files in the folders of sites and machines."""
    from drlctl.operate import systemd_units
    from drlctl.site.inventory import delete_own_files
    from drlctl.site.members import has_members

    for unit in units:
        systemd_units.uninstall(unit)
        print_text(f"deleted {unit.file_name}")

    includes_controller = any(map(has_members, folders))
    for folder in folders:
        delete_own_files(folder)
        if folder.exists():
            print_text(f"deleted drlctl's files in {folder}; the folder and its other files stay")
        else:
            print_text(f"deleted {folder}")
    if folders and not includes_controller:
        print_text(
            "To remove this machine from its site, run `drlctl token revoke --member NAME` on the"
            " controller's host."
        )
