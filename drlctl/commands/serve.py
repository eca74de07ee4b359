"""`drlctl serve`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import CertificateOption, InsecureOption, KeysOption, MaxDriftOption
from drlctl.console.completion import complete_bundle
from drlctl.console.output import print_line


def command(
    bundle: Annotated[
        Path | None,
        typer.Argument(help="Trained policy, as `drlctl train` writes it.", autocompletion=complete_bundle),
    ] = None,
    site: Annotated[
        Path | None, typer.Option(help="Folder of a site, whose releases and keys take the place of BUNDLE [default: none].")
    ] = None,
    listen: Annotated[
        str, typer.Option(help="Address for devices: tcp://HOST:PORT or ipc://PATH; port * is a free one.")
    ] = "tcp://127.0.0.1:*",
    keys: KeysOption = None,
    insecure: InsecureOption = False,
    http: Annotated[
        str,
        typer.Option(help="HOST:PORT of the live page, /livez, /readyz, /metrics and /status; port 0 is a free one, '' turns them off."),
    ] = "127.0.0.1:0",
    certificate: CertificateOption = None,
    max_drift: MaxDriftOption = 2.0,
    grace: Annotated[float, typer.Option(min=0.0, help="Seconds after SIGTERM in which queued requests are answered.")] = 10.0,
    exit_with_parent: Annotated[bool, typer.Option("--exit-with-parent", help="Stop when stdin is closed.")] = False,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Log reloads and signals to stderr.")] = False,
) -> None:
    """Serve a trained policy, or a site's releases.

    Devices get a bundle and decide with it themselves.

    The controller prints one JSON line with its addresses when it is ready.  SIGHUP loads the bundle again; if the new one is invalid,
    the old one stays in use.  SIGTERM answers queued requests and stops with exit code 0; a second SIGTERM stops at once.
    """
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.transport.sockets import find_keys
    from drlctl.serving.controller.config import DaemonConfig
    from drlctl.serving.controller.daemon import Daemon

    configure(verbose=verbose)
    if site is not None and keys is None and (not insecure or (site / "keys").exists()):
        keys = site / "keys"
    config = DaemonConfig(
        bundle=bundle,
        site=site,
        listen=listen,
        http=http,
        keys=find_keys(keys, insecure, listen, *([f"http://{http}"] if http else [])),
        certificate=certificate,
        insecure=insecure,
        max_drift=max_drift,
        grace_s=grace,
        exit_with_parent=exit_with_parent,
    )
    raise typer.Exit(Daemon(config).run(print_line))
