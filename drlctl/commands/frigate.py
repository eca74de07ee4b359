"""`drlctl frigate`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import (
    DeviceOption,
    ExactOption,
    MaxSimilarityOption,
    ServiceOption,
    TenantOption,
    parse_duration_s,
)
from drlctl.runtime.console.output import note, print_line

if TYPE_CHECKING:
    from drlctl.frontends.frigate.detector import FrigateConfig

SHORTEST_TIMEOUT_S, LONGEST_TIMEOUT_S = 0.01, 9.0


def command(
    listen: Annotated[
        str,
        typer.Option(
            help="Frigate's `endpoint`: ipc://PATH or tcp://HOST:PORT; port * is a free one."
        ),
    ] = "tcp://127.0.0.1:5555",
    address: DeviceOption = "",
    model: Annotated[
        str,
        typer.Option(
            help="The device's detector [default: the one with the name of Frigate's model file]."
        ),
    ] = "",
    timeout: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="Frigate's `request_timeout_ms`. Every frame gets a response within this time.",
        ),
    ] = "200ms",
    tenant: TenantOption = "",
    max_similarity: MaxSimilarityOption = 1.0,
    exact: ExactOption = False,
    accept_models: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help=(
                "Take Frigate's model file into this folder, and run it here if the device lacks"
                " the model, or is on another host and down. Whoever can connect can then run any"
                " ONNX file [default: none]."
            ),
        ),
    ] = None,
    service: ServiceOption = False,
) -> None:
    """Serve as a detector for Frigate, through its ZeroMQ plugin.

    Frames go to the device, which decides where they are computed. While a device on this host is
    down, this command computes them itself. A frame that still fails looks empty to Frigate, so it
    is logged, and counted in the device's status and metrics.

    Prints one JSON line with its address when it is ready, and runs until SIGTERM. Use --service
    for lasting use: Frigate must be restarted if this command was away for over a minute.
    """
    from drlctl.client.client import Client
    from drlctl.frontends.frigate.detector import FrigateConfig
    from drlctl.frontends.frigate.server import FrigateServer
    from drlctl.monitoring.systemd import notify_systemd
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.host.signals import stop_on_signals

    # The services of version 0.3.0 give seconds without a unit.
    timeout_s = parse_duration_s("--timeout", f"{timeout}s" if timeout[-1:].isdigit() else timeout)
    if not SHORTEST_TIMEOUT_S <= timeout_s <= LONGEST_TIMEOUT_S:
        raise typer.BadParameter(f"--timeout must be between 10ms and 9s, got {timeout_s:g}s")

    configure()
    config = FrigateConfig(
        listen=listen,
        address=address,
        model=model,
        timeout_s=timeout_s,
        tenant=tenant,
        max_similarity=max_similarity,
        exact=exact,
        received=accept_models,
    )
    if service:
        _install_service(config)
        return

    with Client(address) as client:
        server = FrigateServer(config, client)
        with stop_on_signals(server.stop), notify_systemd(server):
            print_line({"ready": True, "address": server.address})
            server.run()


def _install_service(config: FrigateConfig) -> None:
    from drlctl.operate.services import check_systemd, find_frontend_machine, make_frontend_unit
    from drlctl.operate.systemd_units import install

    check_systemd()
    folder, _ = find_frontend_machine(config.address, "--service")
    listen, shared = _resolve_listen(config.listen)
    options = [
        f"--listen={listen}",
        f"--address={config.address}",
        f"--model={config.model}",
        f"--timeout={config.timeout_s:g}s",
        f"--tenant={config.tenant}",
        f"--max-similarity={config.max_similarity}",
        *(["--exact"] if config.exact else []),
    ]
    if config.received is not None:
        received = config.received.resolve()
        received.mkdir(parents=True, exist_ok=True)
        options.append(f"--accept-models={received}")
        shared.append(received)

    install([make_frontend_unit("frigate", folder, options, shared)])
    note("installed drlctl-frigate.service, which starts at each boot; `drlctl down` stops it")


def _resolve_listen(listen: str) -> tuple[str, list[Path]]:
    """The address for a service, and the folder of its socket if it has one."""
    if listen.endswith("*"):
        raise typer.BadParameter(
            f"Frigate must find a service again, so --listen needs a fixed address; got {listen}"
        )
    if not listen.startswith("ipc://") or listen.startswith("ipc://@"):
        return listen, []

    path = Path(listen.removeprefix("ipc://")).resolve()
    if not path.parent.is_dir():
        raise typer.BadParameter(f"the folder {path.parent} of --listen does not exist; create it")
    return f"ipc://{path}", [path.parent]
