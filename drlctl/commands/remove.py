"""`drlctl remove`."""

from __future__ import annotations

from typing import Annotated

import typer

from drlctl.commands.options import SiteOption
from drlctl.console.output import note


def command(
    name: Annotated[str, typer.Argument(help="Name of the machine or person, as `drlctl status` or `drlctl token list` shows it.")],
    site: SiteOption = None,
) -> None:
    """Remove a machine or a person from its site, everywhere.  Run it on the controller's host.

    All other machines end their connections with it, the controller tells it nothing more, and its token is revoked.
    A machine that does not reach the controller now hears of it when it is back.  The removed machine keeps the models that it has.
    """
    from drlctl.site.folder import site_dir
    from drlctl.site.members import changing_members

    with changing_members(site or site_dir()) as members:
        machine = members.remove(name)
    note(f"the {machine.tier} {machine.name} is removed")
