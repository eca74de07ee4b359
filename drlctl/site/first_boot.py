"""The token and options stored in an SD card image.

Each copy joins the site at its first start, with a key of its own.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.storage.files import read_json, write_json
from drlctl.site.machine import NodeOptions, read_machine

FIRST_BOOT_NAME = "first-boot.json"


class FirstBoot(msgspec.Struct, frozen=True):
    """The arguments of `drlctl join`."""

    token: str = ""
    name: str = ""
    controller: str = ""
    options: NodeOptions = NodeOptions()


def save_first_boot(folder: Path, arguments: FirstBoot) -> None:
    """Keep the arguments for the next start.

    Raises InvalidConfig if the copies would share a key, and OSError.
    """
    if read_machine(folder) is not None or (folder / "joining").exists():
        raise InvalidConfig(
            f"this machine has a key, which all copies would share; delete {folder} first"
        )
    write_json(folder / FIRST_BOOT_NAME, arguments)


def read_first_boot(folder: Path) -> FirstBoot:
    """The kept arguments; empty ones if there are none. Raises InvalidConfig."""
    path = folder / FIRST_BOOT_NAME
    if path.exists():
        return read_json(
            path, FirstBoot, "a token", error=InvalidConfig, fix="flash the card again"
        )
    return FirstBoot()
