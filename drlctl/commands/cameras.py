"""`drlctl cameras`."""

from __future__ import annotations

import os
import re
import socket
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import DeviceOption, ServiceOption
from drlctl.runtime.console.output import note

if TYPE_CHECKING:
    from drlctl.frontends.cameras.config import CamerasConfig
    from drlctl.frontends.cameras.reports import CamerasReport
    from drlctl.monitoring.http_status import PagesConfig

ANY_HOST = r"//(0\.0\.0\.0|\[::\]):"
"""The part of a listening address that no browser can open."""


def command(
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="A TOML file with the cameras and receivers.")
    ],
    http: Annotated[
        str,
        typer.Option(
            help=(
                "HOST:PORT for the live view, /status and /metrics; '' for none. Other hosts need"
                " HTTPS and the token."
            )
        ),
    ] = "127.0.0.1:8010",
    address: DeviceOption = "",
    service: ServiceOption = False,
) -> None:
    """Run a model on several cameras, and pass on the results.

    Each frame's result goes to all receivers, or without any to standard output, as JSON. A web
    page shows the cameras with their boxes. It runs until Ctrl-C, and waits for a camera, a
    receiver or a device that is down; `drlctl status` names those. The file looks like this:

    \b
      [cameras.door]
      source = "rtsp://user:password@192.168.1.20/stream"
      fps = 5
    \b
      [receivers]
      broker = "mqtt://user:password@192.168.1.2"
      hook = "https://example.com/detections"
      log = "results.jsonl"
    """
    from drlctl.frontends.cameras.config import EXAMPLE, load_cameras
    from drlctl.runtime.host.extras import require
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.media.video import is_video

    if is_video(file):
        raise typer.BadParameter(
            f"expected a TOML file, which keeps passwords out of the command line; write {EXAMPLE}"
            " into one, or give a single source to `drlctl infer`",
            param_hint="FILE",
        )

    configure()
    config = load_cameras(Path(file))
    require("video", *(["mqtt"] if config.has_broker else []))
    pages = _configure_pages(http, address)
    if config.may_have_passwords and os.name == "posix" and config.path.stat().st_mode & 0o004:
        note(f"{file} has passwords, and all users may read it; `chmod 600` prevents that")

    if service:
        _install_service(config, http, address)
        return

    report = _run(config, pages, address)
    note(*report.describe_totals())
    has_failed = any(camera.has_problem or camera.failed for camera in report.cameras)
    raise typer.Exit(1 if has_failed and not config.has_live_source else 0)


def _configure_pages(http: str, address: str) -> PagesConfig | None:
    """The pages have the same protection as those of the device, and its token."""
    from msgspec.structs import replace

    from drlctl.http_server.server import parse_host_port
    from drlctl.monitoring.http_status import PagesConfig
    from drlctl.operate.joined_node import configure_pages
    from drlctl.operate.services import find_frontend_machine
    from drlctl.runtime.transport.addresses import is_local

    if not http:
        return None
    parse_host_port(http)
    if is_local(f"http://{http}"):
        return PagesConfig(address=http)

    folder, machine = find_frontend_machine(address, "a live view for other hosts")
    return configure_pages(folder, replace(machine, options=replace(machine.options, http=http)))


def _run(config: CamerasConfig, pages: PagesConfig | None, address: str) -> CamerasReport:
    from drlctl.frontends.cameras.config import STDOUT
    from drlctl.frontends.cameras.live_view import serve_live_view
    from drlctl.frontends.cameras.log_thread import log_in_thread
    from drlctl.frontends.cameras.process import CameraProcess
    from drlctl.frontends.cameras.report_files import keep_report_file
    from drlctl.monitoring.systemd import is_supervised, notify_systemd
    from drlctl.runtime.host.signals import stop_on_signals

    # A service's results would push all else out of the journal.
    if not (config.receivers or is_supervised()):
        config = config._replace(receivers={"stdout": STDOUT})

    process = CameraProcess(config, address)
    with log_in_thread(), ExitStack() as stack:
        save = stack.enter_context(keep_report_file(config.path))
        if pages is not None:
            view = stack.enter_context(closing(serve_live_view(pages, process)))
            process.live_view = re.sub(ANY_HOST, f"//{socket.gethostname()}:", view.address)
            note(f"Live view: {process.live_view}{_describe_login(pages)}")
        with stop_on_signals(process.stop), notify_systemd(process):
            return process.run(save)


def _describe_login(pages: PagesConfig) -> str:
    if pages.keys is None:
        return ""
    return f" (any user name; the password is in {pages.keys / 'http.token'})"


def _install_service(config: CamerasConfig, http: str, address: str) -> None:
    from drlctl.frontends.cameras.report_files import get_reports_dir
    from drlctl.operate.services import check_systemd, find_frontend_machine, make_frontend_unit
    from drlctl.operate.systemd_units import install
    from drlctl.runtime.errors import InvalidConfig
    from drlctl.runtime.media.video_source import is_camera

    check_systemd()
    folder, _ = find_frontend_machine(address, "--service")
    for name, camera in config.cameras.items():
        if not camera.is_live:
            raise InvalidConfig(
                f"{config.path}, camera {name}: a service would repeat this recording at each"
                " start; remove it, or leave out --service"
            )

    reports = get_reports_dir()
    shared = list(dict.fromkeys([reports, *(file.parent for file in config.files)]))
    for each in shared:
        each.mkdir(parents=True, exist_ok=True)
    authorities = {
        name: os.path.abspath(os.environ[name])
        for name in ("SSL_CERT_FILE", "SSL_CERT_DIR")
        if os.environ.get(name)
    }

    options = [str(config.path), f"--http={http}", f"--address={address}"]
    unit = make_frontend_unit("cameras", folder, options, shared)
    unit = unit._replace(
        variables={**unit.variables, **authorities, "XDG_STATE_HOME": str(reports.parents[1])},
        readable=[config.path, *map(Path, authorities.values())],
        needs_devices=any(is_camera(camera.source) for camera in config.cameras.values()),
    )
    install([unit])

    note(
        f"installed {unit.file_name}, which starts at each boot; `drlctl status` shows its cameras,"
        " and `drlctl down` stops it",
        f"after a change of {config.path}, repeat this command",
    )
    if not config.receivers:
        note("the file names no receivers, so results appear only in the live view")
