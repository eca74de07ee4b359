"""`drlctl frigate`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import (
    DeviceOption,
    ExactOption,
    MaxSimilarityOption,
    TenantOption,
    parse_duration_s,
)
from drlctl.console.output import print_line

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
                "If the device lacks the model, take Frigate's file into this folder, and run it"
                " here without offloading. Whoever can connect can then run any ONNX file"
                " [default: none]."
            ),
        ),
    ] = None,
) -> None:
    """Serve as a detector for Frigate, through its ZeroMQ plugin.

    Frames go to a running device, which decides where they are computed. Prints one JSON line with
    its address when it is ready, and runs until SIGTERM. Frigate gets no objects for a failed
    frame, and that is logged.
    """
    from drlctl.client.client import Client
    from drlctl.frontends.frigate.detector import FrigateConfig
    from drlctl.frontends.frigate.server import FrigateServer
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.host.signals import stop_on_signals

    # The services of version 0.3.0 give seconds without a unit.
    timeout_s = parse_duration_s("--timeout", f"{timeout}s" if timeout[-1:].isdigit() else timeout)
    if not SHORTEST_TIMEOUT_S <= timeout_s <= LONGEST_TIMEOUT_S:
        raise typer.BadParameter(f"--timeout must be between 10ms and 9s, got {timeout_s:g}s")

    configure()
    config = FrigateConfig(
        listen=listen,
        model=model,
        timeout_s=timeout_s,
        tenant=tenant,
        max_similarity=max_similarity,
        exact=exact,
        received=accept_models,
    )
    with Client(address) as client:
        server = FrigateServer(config, client)
        with stop_on_signals(server.stop):
            print_line({"ready": True, "address": server.address})
            server.run()
