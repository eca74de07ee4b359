"""Moves a site or a machine that version 0.4.0 has stored beside $DRLCTL_MODELS.

`drlctl init` and `join` do that before they start. Until then, all commands use it where it is.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

from drlctl.operate.services import list_units
from drlctl.runtime.console.output import note
from drlctl.runtime.storage.files import find_unmoved_dir, get_data_dir, get_user_dir
from drlctl.site.folder import NODE_NAME, UP_NAME, is_occupied, is_served
from drlctl.site.inventory import has_foreign_files


def move_to_data_dir(name: Literal["site", "machine"]) -> None:
    """Move the default folder of this name to where it belongs, unless it is in use.

    If it must stay, a symbolic link leads to it.
    """
    variable = f"DRLCTL_{name.upper()}"
    former = None if os.environ.get(variable) else find_unmoved_dir(name)
    if former is None:
        return
    former = former.absolute()
    places = (former, former / NODE_NAME, former / UP_NAME)
    if is_served(former) or any(map(is_occupied, places)):
        return

    target = get_data_dir() / name
    try:
        _make_way(target)
        if _may_move(former, target):
            former.rename(target)
            note(f"moved the {name} from {former} to {target}")
        else:
            target.symlink_to(former)
            note(f"the {name} stays in {former}, and {target} now links to it")
    except OSError as exc:
        note(
            f"the {name} stays in {former}, because it cannot take the place of {target}:"
            f" {exc.strerror}; set {variable} to the one that you want"
        )


def _make_way(target: Path) -> None:
    """Remove the empty folders that `drlctl up` leaves. Raises OSError if there is more."""
    target.parent.mkdir(parents=True, exist_ok=True)
    for folder in (target / UP_NAME, target):
        if folder.exists() and not is_occupied(folder):
            folder.rmdir()


def _may_move(former: Path, target: Path) -> bool:
    """Whether the folder is drlctl's alone, and is as safe in its new place.

    Another file system may be a container's own, which is lost with it.
    """
    from drlctl.operate.systemd_units import is_installed  # it imports ONNX Runtime

    has_home = get_user_dir("XDG_DATA_HOME", "~/.local/share") is not None
    is_same_disk = former.stat().st_dev == target.parent.stat().st_dev
    is_plain_folder = not (former.is_symlink() or has_foreign_files(former))
    has_service = any(map(is_installed, list_units(former)))
    return has_home and is_same_disk and is_plain_folder and not has_service
