"""`drlctl join`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import (
    AllowNetworkOption,
    BackendCaOption,
    BackendOption,
    BackendTokenOption,
    MachineNameOption,
    NodeDataOption,
    ProviderOption,
    ServiceOption,
    TrainOnOption,
    named_paths,
    read_backend,
)
from drlctl.console.output import note


def command(
    token: Annotated[
        str,
        typer.Argument(
            envvar="DRLCTL_TOKEN",
            help="As `drlctl init` or `drlctl token new` prints it [default: none; a machine that has joined needs none].",
            show_default=False,
        ),
    ] = "",
    service: ServiceOption = False,
    name: MachineNameOption = "",
    controller: Annotated[
        str, typer.Option(metavar="HOST", help="Name or address of the controller's host, as seen from here [default: those in the token].")
    ] = "",
    address: Annotated[
        str | None,
        typer.Option(metavar="HOST", help="Server only: name or address under which the tier below reaches it [default: found out]."),
    ] = None,
    listen: Annotated[
        str | None, typer.Option(help="Address of the node [default: tcp://0.0.0.0:7000; on a device tcp://127.0.0.1:7001].")
    ] = None,
    http: Annotated[
        str | None,
        typer.Option(
            help="HOST:PORT of /metrics and the other pages, and on a device for requests; '' for none. Other hosts need HTTPS and the"
            " token [default: on a device 127.0.0.1:8000, else none]."
        ),
    ] = None,
    provider: ProviderOption = None,
    backend: BackendOption = None,
    backend_token: BackendTokenOption = None,
    backend_ca: BackendCaOption = None,
    data: NodeDataOption = None,
    allow_network: AllowNetworkOption = None,
    policies: Annotated[
        list[str] | None,
        typer.Option(
            "--allow-policy",
            help="Device only: a module:Class, FILE.py:Class or AGENT.zip on this machine that releases may name as a policy. Its code"
            " then runs here. May be repeated; '' allows none [default: none].",
        ),
    ] = None,
    train_on: TrainOnOption = None,
    folder: Annotated[
        Path | None,
        typer.Option(help="Folder for its keys, settings and models [default: $DRLCTL_MACHINE or ~/.local/share/drlctl/machine]."),
    ] = None,
    exit_with_parent: Annotated[bool, typer.Option("--exit-with-parent", help="Stop when stdin is closed.")] = False,
) -> None:
    """Make this machine a part of a site, and run its node.

    The machine makes a key, and gets its settings, the keys of its peers, the models and the policy from the controller.  It keeps them
    and its options, so later `drlctl join` alone starts it, also while the controller is away.  A device only connects outwards.

    With the token of a client or a trainer, it only makes your key, and ends.

    With --data, a device trains on these data in the jobs that a trainer of the site has signed.  `--data ''` ends that.
    """
    from msgspec.structs import replace

    from drlctl.operate import services
    from drlctl.operate.joined_node import http_address, node_config, pages_of, run_machine
    from drlctl.policy.choosers import allow_policy
    from drlctl.runtime.errors import InvalidInput
    from drlctl.runtime.files import machine_dir
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.host.platforms import require_posix
    from drlctl.runtime.messages import TIERS
    from drlctl.runtime.training.data.allowed import DATASET
    from drlctl.site.machine import NodeOptions, check_host, join, machine_name, read_machine, save_machine
    from drlctl.site.tokens import decode_token

    configure()
    servers = read_backend(backend, backend_token, backend_ca)
    folder = (folder or machine_dir()).absolute()
    for host in filter(None, (controller, address)):
        check_host(host)
    allowed = tuple(allow_policy(target) for target in policies or () if target)
    if service:
        services.check_systemd()
    if token and decode_token(token).tier in TIERS:
        require_posix()
    machine = join(folder, decode_token(token), machine_name(name), controller) if token else read_machine(folder)
    if machine is None:
        raise InvalidInput("this machine has not joined a site: give the token that `drlctl init` or `drlctl token new` prints")
    given = NodeOptions(listen=listen, http=http, address=address, providers=tuple(provider) if provider else None, backend=servers)
    given = replace(given, data=named_paths(filter(None, data)) if data else None, train_on=train_on)
    if allow_network:
        given = replace(given, networks=tuple(filter(None, allow_network)))
    if policies:
        given = replace(given, allowed_policies=allowed)
    if policies or allow_network or any(path.startswith(DATASET) for path in (given.data or {}).values()):
        given = replace(given, code_dir=str(Path.cwd()))
    changed = replace(machine, options=machine.options.changed(given), controller_host=controller or machine.controller_host)
    if changed.is_person and given == NodeOptions() and not service:
        save_machine(folder, changed)
        note(f"you are the {changed.membership.tier} {changed.membership.name} of the site at {changed.controller_host}")
        return
    node_config(folder, changed)
    pages = pages_of(folder, changed)
    if changed != machine:
        save_machine(folder, changed)
    note(f"this machine is in the site at {changed.controller_host}, as {changed.membership.tier} with the name {changed.membership.name}")
    if pages is not None and changed.membership.tier == "device":
        note(f"it takes requests at http{'s' if pages.certificate else ''}://{http_address(changed)}/v2/models/NAME/infer")
    if not service:
        raise typer.Exit(run_machine(folder, changed, exit_with_parent=exit_with_parent))
    services.install([services.node_unit(folder)])
    note("it runs as drlctl-node.service, also after a boot")
