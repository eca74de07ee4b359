"""`drlctl token`: the tokens with which machines and people join a site."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Annotated, Literal

import typer

from drlctl.commands.options import JsonOption, SiteOption
from drlctl.runtime.console.output import note, print_json, print_table
from drlctl.runtime.host.advice import quote

VALID_HOURS = 24.0
MAX_HOURS = 87600.0
"""Ten years. An ephemeral token lasts that long, because a replica may start at any time."""
EPHEMERAL_USES = 100

app = typer.Typer(help="Invite machines and users to a site, or remove them.", no_args_is_help=True)


def print_join_line(token: str) -> None:
    """Print the command for another machine. It is never wrapped, so that it can be copied."""
    sys.stdout.write(f"drlctl join {token}\n")
    sys.stdout.flush()


@app.command("new")
def new_command(
    tier: Annotated[
        Literal["device", "edge", "cloud", "client", "trainer"],
        typer.Argument(
            help=(
                "Tier of the machine that joins, or role of the user. A client sends requests. A"
                " trainer also runs `fit`."
            )
        ),
    ] = "device",
    hours: Annotated[
        float | None,
        typer.Option(
            min=0.0,
            max=MAX_HOURS,
            help="Time after which the token expires [default: 24; with --ephemeral ten years].",
        ),
    ] = None,
    uses: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Number of machines that may join with it. With --ephemeral, only present members"
            f" count [default: 1; with --ephemeral {EPHEMERAL_USES}].",
        ),
    ] = None,
    ephemeral: Annotated[
        bool,
        typer.Option(
            "--ephemeral",
            help="For replicas, such as pods: a machine leaves the site when it stops, or after a"
            " minute of silence. That frees its use of the token.",
        ),
    ] = False,
    site: SiteOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print a join command for a machine or a user. Run it on the controller's host.

    Whoever has the token can join, so treat it as a password. The controller keeps only its public
    part.
    """
    from drlctl.operate.founding import issue_token
    from drlctl.site.folder import find_site_dir
    from drlctl.site.members import format_utc_minute

    if hours is None:
        hours = MAX_HOURS if ephemeral else VALID_HOURS
    if uses is None:
        uses = EPHEMERAL_USES if ephemeral else 1

    folder = site or find_site_dir()
    token, invitation = issue_token(folder, tier, hours * 3600, uses, is_ephemeral=ephemeral)
    if as_json:
        print_json(
            {
                "token": token,
                "id": invitation.id,
                "tier": tier,
                "expires_at_s": invitation.expires_at_s,
            }
        )
        return
    print_join_line(token)
    admitted = f"{uses} {tier}{'s' if uses > 1 else ''}{' at a time' if ephemeral else ''}"
    expiry = format_utc_minute(invitation.expires_at_s)
    note(f"token {invitation.id} admits {admitted} until {expiry}")


@app.command("list")
def list_command(site: SiteOption = None, as_json: JsonOption = False) -> None:
    """List the tokens. Machine tokens are deleted a week after they expire."""
    from drlctl.site.folder import find_site_dir
    from drlctl.site.members import format_utc_minute, read_members

    header = ("id", "tier", "ephemeral", "uses", "used_by", "state")
    rows = [
        (
            one.id,
            one.tier,
            "yes" if one.is_ephemeral else "no",
            f"{len(one.used_by)}/{one.max_uses}",
            ", ".join(one.used_by),
            one.explain_refusal(time.time())
            or f"valid until {format_utc_minute(one.expires_at_s)}",
        )
        for one in read_members(site or find_site_dir()).invitations
    ]
    if as_json:
        print_json([dict(zip(header, row, strict=True)) for row in rows])
    else:
        print_table(header, rows, prose="state")


@app.command("revoke")
def revoke_command(
    token: Annotated[
        str,
        typer.Argument(help="The token, or its id in `drlctl token list`.", show_default=False),
    ] = "",
    member: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Remove this machine or user from the site instead [default: none].",
        ),
    ] = "",
    site: SiteOption = None,
) -> None:
    """Revoke a token, or remove a machine or a user. Run it on the controller's host.

    Revoking a token does not affect the machines that have already joined with it.

    With --member, all other machines disconnect from that member, and its token is revoked. The
    command waits 10 s for them to confirm. If one does not, the exit code is 1, and that machine is
    updated when it reconnects. A removed machine keeps the models that it has. An ephemeral machine
    exits, and the other replicas need a new token for their next start.
    """
    from drlctl.site.folder import find_site_dir
    from drlctl.site.members import edit_members, get_token_id
    from drlctl.site.tokens import decode_token

    if bool(token) == bool(member):
        raise typer.BadParameter("give either a token or --member NAME")
    if member:
        _remove_member(site or find_site_dir(), member)
        return

    with edit_members(site or find_site_dir()) as members:
        invitation = members.revoke(
            get_token_id(decode_token(token).key.public) if "." in token else token
        )
    message = f"token {invitation.id} is revoked"
    if invitation.used_by:
        message += f"; these have joined with it: {', '.join(invitation.used_by)}"
    note(message)


def _remove_member(site: Path, name: str) -> None:
    """Remove a machine or a user. Exits with code 1 unless all its peers confirm that."""
    from drlctl.operate.removing import wait_for_confirmation
    from drlctl.site.members import edit_members

    with edit_members(site) as members:
        machine = members.remove(name)
    if machine.is_ephemeral:
        note(
            f"the token {machine.token} is revoked too, so that {name} cannot join again; running"
            " replicas stay, but need a new token for their next start: `drlctl token new"
            f" {quote(machine.tier)} --ephemeral`"
        )
    if missing := wait_for_confirmation(site, machine):
        note(
            f"the removal of {name} is saved, but NOT CONFIRMED by {', '.join(missing)}; `drlctl"
            " status` says why"
        )
        raise typer.Exit(1)
    note(f"removed the {machine.tier} {name}; all its peers have confirmed")
