"""`drlctl remove`."""

from __future__ import annotations

from typing import Annotated

import typer

from drlctl.commands.options import SiteOption
from drlctl.console.output import note


def command(
    name: Annotated[
        str,
        typer.Argument(
            help="Name of the machine or user, as `drlctl status` or `drlctl token list` shows it."
        ),
    ],
    site: SiteOption = None,
) -> None:
    """Remove a machine or a user from its site, everywhere. Run it on the controller's host.

    All other machines disconnect from it, the controller stops updating it, and its token is
    revoked. The command waits 10 s for their confirmation. If one is missing, the exit code is 1,
    and that machine is updated when it reconnects. The removed machine keeps the models that it
    has.

    An ephemeral machine exits, but its token stays valid, so it can join again with a new key.
    """
    from drlctl.operate.removing import wait_for_confirmation
    from drlctl.site.folder import find_site_dir
    from drlctl.site.members import edit_members

    site = site or find_site_dir()
    with edit_members(site) as members:
        machine = members.remove(name)
    if machine.is_ephemeral:
        note(
            f"{name} is ephemeral, so it can join again with a new key while its token is valid;"
            f" `drlctl token revoke {machine.token}` prevents that, for all replicas"
        )
    if missing := wait_for_confirmation(site, machine):
        note(
            f"the removal of {name} is saved, but NOT CONFIRMED by {', '.join(missing)}; `drlctl"
            " status` says why"
        )
        raise typer.Exit(1)
    note(f"the {machine.tier} {name} is removed, and its peers have confirmed that")
