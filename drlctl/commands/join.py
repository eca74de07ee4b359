"""`drlctl join`."""

from __future__ import annotations

import contextlib
import logging
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import (
    AllowNetworkOption,
    AllowPolicyOption,
    BackendCaOption,
    BackendOption,
    BackendTokenOption,
    ExitWithParentOption,
    MachineNameOption,
    NodeDataOption,
    ProviderOption,
    ServiceOption,
    TrainOnOption,
    parse_named_paths,
    read_backend,
)
from drlctl.runtime.console.output import ProgressLine, note
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.advice import set_advised_machine
from drlctl.runtime.host.imports import import_for_good

if TYPE_CHECKING:
    from drlctl.site.first_boot import FirstBoot
    from drlctl.site.machine import Machine, NodeOptions


def command(
    token: Annotated[
        str,
        typer.Argument(
            envvar="DRLCTL_TOKEN",
            help=(
                "Token from `drlctl init` or `drlctl token new`. You need it only the first time"
                " [default: none]."
            ),
            show_default=False,
        ),
    ] = "",
    service: ServiceOption = False,
    image: Annotated[
        bool,
        typer.Option(
            "--image",
            help=(
                "Prepare a disk image for cloning: each copy joins on first boot. Use a token with"
                " enough uses."
            ),
        ),
    ] = False,
    name: MachineNameOption = "",
    controller: Annotated[
        str,
        typer.Option(
            metavar="HOST",
            help=(
                "Name or address of the controller's host, as seen from here [default: those in"
                " the token]."
            ),
        ),
    ] = "",
    address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST",
            help=(
                "Name or address at which downstream nodes reach a server, or neighbours a device"
                " [default: detected]."
            ),
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(
            help=(
                "Address of the node [default: tcp://0.0.0.0:7002; on a device"
                " tcp://127.0.0.1:7001]."
            )
        ),
    ] = None,
    http: Annotated[
        str | None,
        typer.Option(
            help=(
                "HOST:PORT for /metrics, health checks and, on a device, inference requests; ''"
                " for none. Other hosts need HTTPS and the token [default: on a device"
                " 127.0.0.1:8000, else none]."
            )
        ),
    ] = None,
    provider: ProviderOption = None,
    backend: BackendOption = None,
    backend_token: BackendTokenOption = None,
    backend_ca: BackendCaOption = None,
    data: NodeDataOption = None,
    allow_network: AllowNetworkOption = None,
    policies: AllowPolicyOption = None,
    train_on: TrainOnOption = None,
    folder: Annotated[
        Path | None,
        typer.Option(
            help=(
                "Folder for its keys, settings and models [default: $DRLCTL_MACHINE or"
                " ~/.local/share/drlctl/machine]."
            )
        ),
    ] = None,
    exit_with_parent: ExitWithParentOption = False,
) -> None:
    """Join this machine to a site, and run its node.

    The machine creates a key, and downloads the models, the policy and its settings from the
    controller. A device then prints whether it can meet the SLO. It needs no inbound port.

    Everything is stored, so `drlctl join` alone starts the node again, even while the controller is
    down.

    With a client or trainer token, it only creates your key, and exits.

    With --data, a device takes part in the training jobs that one of the site's trainers has
    signed. `--data ''` turns that off.
    """
    with _show_joining(token):
        import_for_good("drlctl.operate.joined_node")
    from drlctl.operate import services
    from drlctl.operate.relocation import move_to_data_dir
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.storage.files import get_machine_dir
    from drlctl.site.first_boot import FirstBoot
    from drlctl.site.machine import NodeOptions, check_host

    configure()
    servers = read_backend(backend, backend_token, backend_ca)
    if folder is None:
        move_to_data_dir("machine")
    elif not exit_with_parent:  # else the parent, such as `drlctl init`, has chosen the folder
        set_advised_machine(folder.absolute())
    folder = (folder or get_machine_dir()).absolute()
    for host in filter(None, (controller, address)):
        check_host(host)
    if service and not image:
        services.check_systemd()
    if token:
        _check_platform(token)
    # None keeps a saved option. For data, networks and policies, a lone '' gives an empty
    # collection, which clears it.
    given = NodeOptions(
        listen=listen,
        http=http,
        address=address,
        providers=tuple(provider) if provider else None,
        backend=servers,
        data=parse_named_paths(filter(None, data)) if data else None,
        train_on=train_on,
        allowed_policies=read_policies(policies),
    )
    given = _add_code_options(given, allow_network)
    arguments = FirstBoot(token, name, controller, given)

    if image:
        _prepare_image(folder, arguments)
        if service:
            _install_service(folder, starts=False)
        return

    with _show_joining(token):
        machine = _enrol(folder, arguments, needs_node=service or given != NodeOptions())
    if service:
        _install_service(folder, starts=True)
        _print_verdict(folder, machine)
    elif not machine.is_person:
        raise typer.Exit(_run_node(folder, machine, exit_with_parent=exit_with_parent))


def _show_joining(token: str) -> contextlib.AbstractContextManager[object]:
    """Progress for a machine that joins. One that only starts again has its log."""
    return ProgressLine("joining the site") if token else contextlib.nullcontext()


def _install_service(folder: Path, *, starts: bool) -> None:
    from drlctl.operate.services import make_node_unit
    from drlctl.operate.systemd_units import install

    install([make_node_unit(folder)], starts=starts)
    note("installed drlctl-node.service, which starts at each boot; `drlctl down` stops it")


def _run_node(folder: Path, machine: Machine, *, exit_with_parent: bool) -> int:
    """Run the node in this process until it is stopped, and return the exit code."""
    from drlctl.operate.joined_node import run_machine

    # `drlctl up` and `init` look after the nodes that they start.
    beside = contextlib.nullcontext() if exit_with_parent else _attend(folder, machine)
    return run_machine(folder, machine, beside, exit_with_parent=exit_with_parent)


@contextlib.contextmanager
def _attend(folder: Path, machine: Machine) -> Iterator[None]:
    """Let `drlctl down` find the node of this process, and print its verdict once it has one."""
    from drlctl.operate.stopping import mark_running

    stop = threading.Event()

    def print_verdict() -> None:
        try:
            _print_verdict(folder, machine, stop)
        except InvalidConfig as exc:  # a damaged key, which also ends the node with this error
            logging.getLogger(__name__).debug("no SLO verdict: %s", exc)

    thread = threading.Thread(target=print_verdict)
    with mark_running(folder):
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()


def _print_verdict(folder: Path, machine: Machine, stop: threading.Event | None = None) -> None:
    """Print whether a device can meet the SLO. With `stop`, first wait for its node to start."""
    if machine.membership.tier != "device":
        return

    from drlctl.operate.status import wait_for_verdicts
    from drlctl.runtime.transport.addresses import parse_port
    from drlctl.site.local_nodes import format_node_address

    if parse_port(machine.listen):  # a node on a random port cannot be found
        address = format_node_address(folder, machine)
        note(*wait_for_verdicts(address, str(folder / "keys"), needs_server=True, stop=stop))


def _check_platform(token: str) -> None:
    """Raise if the token is for a machine, and this system cannot run nodes.

    The other tokens are those of people, who may use any system.
    """
    from drlctl.runtime.host.platforms import require_posix
    from drlctl.runtime.messages import TIERS
    from drlctl.site.tokens import decode_token

    if decode_token(token).tier in TIERS:
        require_posix()


def _add_code_options(options: NodeOptions, networks: list[str] | None) -> NodeOptions:
    """The options with the values of --allow-network, and the folder of any code that they name."""
    from msgspec.structs import replace

    if networks:
        options = replace(options, networks=tuple(filter(None, networks)))
    if options.names_code:  # the node will import that code from the present folder
        options = replace(options, code_dir=str(Path.cwd()))
    return options


def _prepare_image(folder: Path, arguments: FirstBoot) -> None:
    """Save the arguments, so that each copy of this machine's disk joins at its first start."""
    from msgspec.structs import replace

    from drlctl.site.first_boot import save_first_boot
    from drlctl.site.machine import choose_machine_name
    from drlctl.site.tokens import decode_token

    decode_token(arguments.token)  # only a check: it raises for a missing or invalid token
    if arguments.name:
        arguments = replace(arguments, name=choose_machine_name(arguments.name))

    save_first_boot(folder, arguments)
    note(
        "you can now shut this machine down and clone its disk; each clone joins when its service"
        " or `drlctl join` starts"
    )


def read_policies(targets: list[str] | None) -> tuple[str, ...] | None:
    """The values of --allow-policy, with absolute paths."""
    if not targets:
        return None
    from drlctl.agents.device.named_policies import allow_policy

    return tuple(allow_policy(target) for target in targets if target)


def _enrol(folder: Path, given: FirstBoot, *, needs_node: bool) -> Machine:
    """Join if there is a token, save the new options, and print the machine's place in the site.

    Args:
        folder: The machine's folder.
        given: The command's arguments. Without a token among them, those that `drlctl join --image`
            has kept apply too. Given options override kept ones.
        needs_node: Whether an argument makes sense only for a node, so that a person's token is an
            error.
    """
    from msgspec.structs import replace

    from drlctl.operate.joined_node import configure_pages
    from drlctl.operate.member_config import make_node_config
    from drlctl.site.first_boot import FIRST_BOOT_NAME, FirstBoot, read_first_boot
    from drlctl.site.machine import read_machine, save_machine

    kept = FirstBoot() if given.token else read_first_boot(folder)
    known = _join_or_read(folder, given, kept)
    _check_name(folder, given.name, known.membership.name)

    options = known.options.override(kept.options).override(given.options)
    machine = replace(
        known, options=options, controller_host=given.controller or known.controller_host
    )
    if needs_node or not machine.is_person:
        # Only a check: invalid options raise before they are saved.
        make_node_config(folder, machine)
    pages = configure_pages(folder, machine)
    if machine != read_machine(folder):
        save_machine(folder, machine)
    with contextlib.suppress(OSError):
        (folder / FIRST_BOOT_NAME).unlink()
    note(
        f"joined as the {machine.membership.tier} {machine.membership.name}; the controller is at"
        f" {machine.controller_host}"
    )
    if pages is not None and machine.membership.tier == "device":
        scheme = "https" if pages.keys else "http"
        note(
            "once the models are loaded, send requests to"
            f" {scheme}://{pages.address}/v2/models/NAME/infer"
        )
    return machine


def _join_or_read(folder: Path, given: FirstBoot, kept: FirstBoot) -> Machine:
    """Join with the given or the kept token. Without a token, read the machine that has joined.

    Raises InvalidInput if there is neither a token nor such a machine.
    """
    from drlctl.runtime.errors import InvalidInput
    from drlctl.site.machine import join, read_machine
    from drlctl.site.tokens import decode_token

    token = given.token or kept.token
    if token:
        name = given.name or kept.name
        controller = given.controller or kept.controller
        return join(folder, decode_token(token), name, controller)

    machine = read_machine(folder)
    if machine is None:
        raise InvalidInput(
            f"{folder} has no machine.json, so this machine has not joined a site: give the token"
            " that `drlctl token new` prints"
        )
    return machine


def _check_name(folder: Path, given: str, joined_as: str) -> None:
    """Raise InvalidInput if --name differs from the name under which the machine has joined."""
    from drlctl.runtime.errors import InvalidInput

    without_number = re.sub(r"-\d+$", "", joined_as)  # the controller numbers equal names
    if given not in ("", joined_as, without_number):
        raise InvalidInput(
            f"{folder} has joined as {joined_as}, but --name is {given}; on a copy of a card,"
            " delete that folder and join with a new token"
        )
