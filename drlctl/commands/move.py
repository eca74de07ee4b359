"""`drlctl move`."""

from __future__ import annotations

from typing import Annotated

import typer

from drlctl.commands.options import InsecureOption, JsonOption, SiteOption
from drlctl.console.output import note, print_json, print_text


def command(
    source: Annotated[str, typer.Argument(help="Edge that has the service: its name in the site, or tcp://KEY@HOST:PORT.")],
    target: Annotated[str, typer.Argument(help="Running edge that gets it: its name, or its address as the devices reach it.")],
    wait: Annotated[float, typer.Option(min=0.0, help="Seconds to wait until all devices have left SOURCE.")] = 10.0,
    site: SiteOption = None,
    insecure: InsecureOption = False,
    as_json: JsonOption = False,
) -> None:
    """Move an edge's models, cache and devices to another edge.

    TARGET fetches and loads the models of SOURCE, and copies its result cache.  Then the devices change over, while SOURCE finishes their
    requests.  The exit code is 1 if a device stays.  To undo a move, move back.

    In a site, give both names, on the controller's host.  The move is then a release, and lasts through restarts.
    With addresses, your key needs the role operator on both edges, and each edge's key the role edge
    on the other, and TARGET's on the devices.
    """
    from drlctl.runtime.transport.sockets import Context
    from drlctl.system.move import move

    if "://" in source + target:
        with Context(insecure=insecure) as context:
            moved = move(context, source, target, wait, note)
    else:
        from drlctl.serving.site.folder import site_dir
        from drlctl.workflows.site.moving import move_in_site

        moved = move_in_site(site or site_dir(), source, target, wait, note)
    if as_json:
        print_json(moved)
    else:
        print_text(f"models          {', '.join(moved.models)} ({moved.fetched_bytes / 1e6:.1f} MB fetched)")
        print_text(f"cached answers  {moved.num_answers}")
        print_text(f"devices         {moved.num_moved} of {moved.num_moved + moved.num_staying}")
        if moved.num_unloaded:
            print_text(f"{moved.num_unloaded} segments do not fit into the memory of {moved.target}, and are loaded on demand")
        if moved.num_staying:
            print_text(f"still on {moved.source}: {', '.join(moved.staying)}; `drlctl status --address DEVICE` says why")
        else:
            print_text(f"moved to {moved.target} in {moved.duration_s:.1f} s; {moved.source} can be stopped")
    raise typer.Exit(1 if moved.num_staying else 0)
