"""`drlctl rollback`."""

from __future__ import annotations

from typing import Annotated

import typer

from drlctl.commands.options import JsonOption, SiteOption
from drlctl.commands.rollout_text import WaitOption, follow_order
from drlctl.runtime.console.output import note, print_json


def command(
    to_backup: Annotated[
        bool,
        typer.Option(
            "--to-backup",
            help="After a restore: discard the releases and limits that the backup lacks.",
        ),
    ] = False,
    wait: WaitOption = True,
    site: SiteOption = None,
    as_json: JsonOption = False,
) -> None:
    """Restore the previous release and its settings.

    Run it on the controller's host. During a rollout or after a failed one, it abandons the new
    release. Each further call goes back one more release, up to five.
    """
    from drlctl.site.folder import find_site_dir
    from drlctl.site.members import edit_members
    from drlctl.site.releases import order_rollback
    from drlctl.site.site_config import list_changes, read_site_config

    site = site or find_site_dir()
    if to_backup:
        with edit_members(site) as members:
            names = members.give_up_lost_changes()
        note(
            f"{len(names)} machine(s) will discard the changes that the backup lacks; `drlctl"
            " status` shows their progress"
        )
        if as_json:
            print_json({"machines": names})
        return
    before = read_site_config(site)
    release, order = order_rollback(site)
    note(
        f"back to release {release.number}: {release.label}",
        *list_changes(before, release.site_config).values(),
    )
    follow_order(site, order, wait=wait, as_json=as_json)
