"""`drlctl keys`: the key of this host or user, and those of others that may connect."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import JsonOption
from drlctl.console.output import note, print_json, print_line, print_table, print_text

ROLES = (
    "client: send requests. peer: a node, which passes requests on. controller: decide requests. trainer: start jobs, sign bundles."
    " edge: get the requests of this device, or the service of this edge. operator: run `drlctl move`."
)
FolderOption = Annotated[Path | None, typer.Option("--keys", help="Folder of the keys [default: $DRLCTL_KEYS or ~/.config/drlctl/keys].")]


class RoleName(StrEnum):
    """What the holder of a key may do."""

    CLIENT = "client"
    PEER = "peer"
    CONTROLLER = "controller"
    TRAINER = "trainer"
    EDGE = "edge"
    OPERATOR = "operator"


app = typer.Typer(help="Make keys, and choose who may connect.", no_args_is_help=True)


@app.command("new")
def new_command(keys: FolderOption = None) -> None:
    """Make a key for this host or user, and print its public part.

    Nodes and controllers use it when other hosts can reach them, or with --keys.  They accept this key, and those of `drlctl keys allow`.
    """
    from drlctl.runtime.keys.keyring import Keyring, keys_dir, make_keys

    folder = keys or keys_dir()
    make_keys(folder)
    public = Keyring(folder).own.public
    print_line({"key": public, "folder": str(folder)})
    note(f"on each host to which this one connects, run: drlctl keys allow NAME {public} --role ROLE")


@app.command("show")
def show_command(keys: FolderOption = None, as_json: JsonOption = False) -> None:
    """Print the key of this host or user, and those that may connect."""
    from drlctl.runtime.keys.keyring import Keyring, keys_dir, read_allowed

    ring = Keyring(keys or keys_dir())
    others = read_allowed(ring.folder)
    if as_json:
        print_json({"key": ring.own.public, "folder": str(ring.folder), "allowed": others})
        return
    print_text(f"key     {ring.own.public}")
    print_text(f"folder  {ring.folder}")
    if others:
        print_text()
        rows = [(o.name, ", ".join(o.roles) or "revoked", o.key) for o in others]
        print_table(("name", "roles", "key"), rows, wide=True)


@app.command("allow")
def allow_command(
    name: Annotated[str, typer.Argument(help="Name of the host or user; for a node that trains, the --name of the node.")],
    key: Annotated[str, typer.Argument(help="Its public key, as `drlctl keys show` prints it there.")],
    role: Annotated[list[RoleName], typer.Option("--role", help=f"May be repeated. {ROLES}")],
    keys: FolderOption = None,
) -> None:
    """Let the holder of a key connect.  Running nodes and controllers notice it at once."""
    from drlctl.runtime.keys.keyring import allow, keys_dir

    allow(keys or keys_dir(), name, key, tuple(each.value for each in role))


@app.command("revoke")
def revoke_command(
    name: Annotated[str, typer.Argument(help="Name or public key.")],
    keys: FolderOption = None,
) -> None:
    """Take all roles from a key.  Running nodes and controllers end its connections within a second."""
    from drlctl.runtime.keys.keyring import keys_dir, revoke

    note(f"revoked {revoke(keys or keys_dir(), name).key}")
