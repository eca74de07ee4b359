"""`drlctl move`."""

from __future__ import annotations

from typing import Annotated

import typer

from drlctl.commands.options import JsonOption, SiteOption
from drlctl.console.output import note, print_json, print_text


def command(
    source: Annotated[str, typer.Argument(help="Name of the edge to drain.")],
    target: Annotated[str, typer.Argument(help="Name of the running edge that takes over.")],
    wait: Annotated[
        float, typer.Option(min=0.0, help="Seconds to wait until all devices have left SOURCE.")
    ] = 10.0,
    site: SiteOption = None,
    as_json: JsonOption = False,
) -> None:
    """Move an edge's devices to another edge.

    The devices switch to TARGET, while SOURCE finishes their requests. The exit code is 1 if a
    device stays. To undo a move, move back.

    Run it on the controller's host. The move is a release, so it survives restarts.
    """
    from drlctl.operate.site_move import move_in_site
    from drlctl.site.folder import find_site_dir

    moved = move_in_site(site or find_site_dir(), source, target, wait, note)
    if as_json:
        print_json(moved)
    else:
        print_text(f"devices: {moved.num_moved} of {moved.num_moved + moved.num_staying}")
        if moved.num_staying:
            print_text(
                f"still on {moved.source}: {', '.join(moved.staying)}; `drlctl status --address"
                " DEVICE` says why"
            )
        else:
            print_text(
                f"moved to {moved.target} in {moved.duration_s:.1f} s; {moved.source} can be"
                " stopped"
            )
    raise typer.Exit(1 if moved.num_staying else 0)
