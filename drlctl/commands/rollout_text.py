"""The options and the output that `drlctl release` and `drlctl rollback` share."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.runtime.console.output import note, print_json, print_table, print_text

if TYPE_CHECKING:
    from drlctl.operate.releasing import RolloutEnd
    from drlctl.site.releases import Order

WaitOption = Annotated[
    bool, typer.Option("--wait/--no-wait", help="Wait for the rollout to finish.")
]


def follow_order(site: Path, order: Order, *, wait: bool, as_json: bool) -> None:
    """Print the progress and the end of a rollout. Exits with code 1 if the release is withdrawn.

    `order`: the instruction to bring a release into use, which the command has left for the
    controller.
    """
    from drlctl.operate.releasing import adopt_versions_in_use, follow
    from drlctl.operate.status import wait_for_verdicts
    from drlctl.site.local_nodes import format_controller_address
    from drlctl.site.members import has_members, read_members

    # Machines that are ahead know of changes that the site has lost since its backup.
    if has_members(site) and read_members(site).ahead:
        note(
            "some machines have newer settings than this restored controller; they get the release"
            " only after `drlctl rollback --to-backup`"
        )
        wait = False
    if not wait:
        if as_json:
            print_json({"release": order.number, "result": "ordered"})
        return
    end = follow(site, order, note)
    adopt_versions_in_use(site)
    if as_json:
        print_json(end)
    else:
        _print_end(end)

    if has_members(site):
        note(*wait_for_verdicts(format_controller_address(site), str(site / "keys")))
    if end.result == "withdrawn":
        raise typer.Exit(1)


def _print_end(end: RolloutEnd) -> None:
    """Print why the release was withdrawn, or on how many nodes it runs."""
    view = end.rollout
    if end.result == "withdrawn":
        print_text(end.reason)
        print_text(f"release {view.present} stays in use")
        return

    if end.reason:
        print_text(end.reason)

    num_running = view.num_nodes - len(view.behind) - view.num_more_behind
    line = f"release {view.present} runs on {num_running} of {view.num_nodes} connected nodes"
    if view.behind:
        line += f"; still updating: {', '.join(node.name for node in view.behind)}"
    if view.num_more_behind:
        line += f" and {view.num_more_behind} more"
    print_text(line)
    for download in view.downloads:
        print_text(f"{download.name} goes on downloading: {download.describe()}")

    if end.num_gone:
        print_text(
            f"{end.num_gone} more disconnected during the rollout and have not come back; see"
            " `drlctl status`"
        )


def print_releases(site: Path, *, as_json: bool) -> None:
    """Print the releases that a site keeps, the newest first."""
    from drlctl.site.releases import ReleaseFolder

    folder = ReleaseFolder(site)
    state = folder.state()
    releases = [stored.release for stored in folder.read_intact(folder.numbers()[::-1])]
    if as_json:
        print_json({"releases": releases, "rollout": state.view})
        return
    roles = {
        **dict.fromkeys(state.earlier, "used before"),
        state.view.candidate: "candidate",
        folder.find_present(): "in use",
    }
    rows = [
        (str(release.number), roles.get(release.number, ""), release.label) for release in releases
    ]
    print_table(("release", "state", "content"), rows, prose="content")
    if state.view.news:
        print_text(state.view.news)
