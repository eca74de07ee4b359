"""`drlctl serve`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.completion import complete_bundle
from drlctl.commands.options import (
    ControllerHttpOption,
    ControllerListenOption,
    ExitWithParentOption,
    HostsOption,
    SiteOption,
)
from drlctl.runtime.console.output import print_line


def command(
    bundle: Annotated[
        Path | None,
        typer.Argument(
            help=(
                "Trained policy, as `drlctl train` writes it [default: the site keeps its"
                " policies]."
            ),
            autocompletion=complete_bundle,
        ),
    ] = None,
    site: SiteOption = None,
    listen: ControllerListenOption = "",
    http: ControllerHttpOption = "",
    address: HostsOption = None,
    exit_with_parent: ExitWithParentOption = False,
) -> None:
    """Run the controller's process. To start a site, use `drlctl init` instead.

    `drlctl up`, `init` and the systemd service start the controller with this command, so `--help`
    does not list it. BUNDLE is released with its model and without a canary. The controller prints
    one line of JSON with its addresses when it is ready, and runs until SIGTERM.
    """
    from drlctl.controller.daemon import Daemon
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.host.platforms import require_posix
    from drlctl.site.folder import get_lasting_site_dir

    require_posix()
    configure()
    folder = (site or get_lasting_site_dir()).absolute()
    if bundle or listen or http or address:
        # It imports more than a controller needs.
        from drlctl.operate.founding import prepare_controller

        prepare_controller(folder, bundle, listen, http, address or ())
    Daemon(folder).run(print_line, exit_with_parent=exit_with_parent)
