"""`drlctl install`."""

from __future__ import annotations

import subprocess
from typing import Annotated

import typer

from drlctl.runtime.host.extras import make_install_command


def command(
    extras: Annotated[
        list[str] | None,
        typer.Argument(help="Extras, such as hub or video [default: the required packages]."),
    ] = None,
) -> None:
    """Add extras to this installation, with pip or uv."""
    raise typer.Exit(subprocess.call(make_install_command(*extras or [""])))
