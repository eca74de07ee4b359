"""`drlctl node`."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Annotated, Literal

import typer

from drlctl.commands.options import (
    AllowNetworkOption,
    CertificateOption,
    InsecureOption,
    KeysOption,
    NodeDataOption,
    ProviderOption,
    SetOption,
    TrainOnOption,
    named_paths,
    pages_config,
)
from drlctl.console.completion import complete_bundle, complete_scenario


def command(
    tier: Annotated[Literal["device", "edge", "cloud"], typer.Option(help="Tier of this host.")],
    scenario: Annotated[
        str,
        typer.Option(
            help="Scenario with the model and the settings: a shipped one, or the path of a .toml file [default: local; with --emulate,"
            " congested].",
            autocompletion=complete_scenario,
        ),
    ] = "",
    settings: SetOption = None,
    listen: Annotated[
        str, typer.Option(help="Address for the tier below and clients: tcp://HOST:PORT or ipc://PATH; port * is a free one.")
    ] = "tcp://127.0.0.1:*",
    keys: KeysOption = None,
    insecure: InsecureOption = False,
    http: Annotated[
        str,
        typer.Option(
            help="HOST:PORT for the pages /livez, /readyz, /metrics and /status, like 127.0.0.1:9100. A device also takes requests there,"
            " below /v2 [default: none]."
        ),
    ] = "",
    certificate: CertificateOption = None,
    traces: Annotated[
        str,
        typer.Option(
            metavar="URL",
            help="Device only: receiver of OpenTelemetry traces (OTLP over HTTP), like http://127.0.0.1:4318; needs the extra `otel`"
            " [default: none].",
        ),
    ] = "",
    max_traces: Annotated[int, typer.Option(min=1, help="Most traces per second: failed requests first, then the slowest.")] = 5,
    upstream: Annotated[
        list[str] | None,
        typer.Option(
            help="Address of the tier above: the edge for a device, the cloud for an edge. A device may have several, and uses the next"
            " when one goes [default: none]."
        ),
    ] = None,
    discover: Annotated[
        bool, typer.Option("--discover", help="Device only: find edges on the local network, and use those whose keys have the role edge.")
    ] = False,
    announce: Annotated[bool, typer.Option("--announce", help="Edge only: let devices on the local network find it (mDNS).")] = False,
    controller: Annotated[
        str,
        typer.Option(help="Address of `drlctl serve`, whose releases it follows, and to which it reports [default: none]."),
    ] = "",
    released: Annotated[
        bool,
        typer.Option(
            "--released", help="Take the models from the releases of --controller; an edge or a cloud without models does so anyway."
        ),
    ] = False,
    bundle: Annotated[
        Path | None,
        typer.Option(
            help="Device only: trained policy that decides until a controller gives another [default: the generalist].",
            autocompletion=complete_bundle,
        ),
    ] = None,
    cost_model: Annotated[
        Path | None,
        typer.Option(help="Device only: bundle or cost model (JSON) for the queue price, the fallback [default: that of the policy]."),
    ] = None,
    emulate: Annotated[
        bool,
        typer.Option("--emulate/--no-emulate", help="Emulate the scenario's slow tiers and links; leave it off on real hosts."),
    ] = False,
    provider: ProviderOption = None,
    model_dir: Annotated[
        list[Path] | None,
        typer.Option(help="Folder of a built model; may be repeated [default: the scenario's models, built if needed]."),
    ] = None,
    allow_network: AllowNetworkOption = None,
    data: NodeDataOption = None,
    train_on: TrainOnOption = None,
    state_dir: Annotated[
        Path | None,
        typer.Option(help="Folder for the state of training jobs [default: none is saved]."),
    ] = None,
    grace: Annotated[float, typer.Option(min=0.0, help="Seconds after SIGTERM in which accepted requests are finished.")] = 4.0,
    name: Annotated[str, typer.Option(help="Name of the node in status reports [default: the tier].")] = "",
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Log to stderr how fast each execution provider is.")] = False,
) -> None:
    """Run one node on this host.

    Start the cloud first, then the edge with --upstream, then the device.  A node prints one JSON line with its address when it is ready,
    and runs until SIGTERM.  It then finishes the requests that it has accepted, and exits with code 0; a second SIGTERM stops it at once.
    """
    from drlctl.envs.scenario import load_scenario
    from drlctl.runtime.extras import require
    from drlctl.runtime.factory import import_from_here
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.node.config import NodeConfig
    from drlctl.runtime.training.access import TrainingAccess
    from drlctl.runtime.transport.sockets import find_keys
    from drlctl.serving.node import serve
    from drlctl.system.cluster import in_scenario

    if traces:
        if tier != "device":
            raise typer.BadParameter("give it to the device, whose traces have the spans of all tiers", param_hint="--traces")
        require("otel")
    if released and (not controller or model_dir):
        raise typer.BadParameter("give it with --controller, and without --model-dir", param_hint="--released")
    if allow_network or data:
        import_from_here()
    pages = pages_config(http, certificate, keys, insecure, listen) if http else None
    chosen = load_scenario(scenario or ("congested" if emulate else "local"), allow_network or (), settings=settings)
    given = NodeConfig(
        name=name or tier,
        tier=tier,
        listen=listen,
        upstream=upstream[0] if upstream else "",
        other_edges=tuple(upstream or ())[1:],
        discover=discover,
        announce=announce,
        controller=controller,
        bundle=str(bundle or ""),
        cost_model=str(cost_model or ""),
        model_dirs=tuple(map(str, model_dir or ())),
        training=TrainingAccess(
            networks=tuple(allow_network or ()), data=named_paths(data or ()), state_dir=str(state_dir or ""), train_on=train_on or ""
        ),
        keys=str(find_keys(keys, insecure, listen) or ""),
        insecure=insecure,
        grace_s=grace,
    )
    config = in_scenario(
        given, chosen, emulate=emulate, providers=tuple(provider or ()), released=released or bool(controller and tier != "device")
    )
    configure(verbose=verbose)
    make_front = None
    if pages is not None and tier == "device":
        from drlctl.fronts.http.front import HttpFront

        make_front = HttpFront
    if not traces:
        raise typer.Exit(serve(config, pages, None, make_front, chosen))
    from drlctl.serving.traces import Traces

    with closing(Traces(traces, config.name, max_traces)) as sender:
        raise typer.Exit(serve(config, pages, sender.add, make_front, chosen))
