"""`drlctl rollback`."""

from __future__ import annotations

from drlctl.commands.options import JsonOption, SiteOption
from drlctl.commands.rollout_text import WaitOption, follow_order
from drlctl.console.output import note


def command(wait: WaitOption = True, site: SiteOption = None, as_json: JsonOption = False) -> None:
    """Go back to a site's previous release, with its settings.

    Run it on the controller's host.  During a rollout, it withdraws the new release.  Each further call goes back one more, up to five.
    """
    from drlctl.site.description import list_changes, read_description
    from drlctl.site.folder import site_dir
    from drlctl.site.releases import order_rollback

    site = site or site_dir()
    before = read_description(site)
    release, order = order_rollback(site)
    note(f"back to release {release.number}: {release.label}", *list_changes(before, release.description).values())
    follow_order(site, order, wait, as_json)
