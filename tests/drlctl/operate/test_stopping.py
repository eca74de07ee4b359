"""Tests of `drlctl down`. They record the commands for systemd, and do not run them."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from drlctl.frontends.cameras.report_files import get_reports_dir
from drlctl.operate import systemd_units
from drlctl.operate.founding import prepare_node, prepare_site
from drlctl.operate.services import make_controller_unit, make_node_unit
from drlctl.operate.status import Questions, build_status
from drlctl.operate.stopping import PID_NAME, stop_command
from drlctl.releases.publishing import publish
from drlctl.runtime.errors import InvalidConfig
from drlctl.site.folder import RELEASES_NAME, occupy
from drlctl.site.machine import NodeOptions
from drlctl.site.releases import NUM_KEPT
from tests.support.live.cli import invoke_cli
from tests.support.live.own_models import add_net
from tests.support.live.sites import NO_IMAGE_CODECS, environment

pytestmark = pytest.mark.slow

MARKED = """
import pathlib, sys
from drlctl.operate.stopping import mark_running
with mark_running(pathlib.Path(sys.argv[1])):
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def as_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The commands that ran as root, on a host with the services of the site `tmp_path/site`."""
    commands: list[str] = []
    monkeypatch.setattr(systemd_units, "UNIT_DIR", tmp_path)

    def record(*words: str, text: str = "", step: str = "") -> None:
        commands.append(" ".join(words))
        if text:
            Path(words[-1]).write_text(text)

    monkeypatch.setattr(systemd_units, "_run_as_root", record)

    site = tmp_path / "site"
    prepare_site(site)
    for unit in (make_controller_unit(site), make_node_unit(site / "node")):
        (tmp_path / unit.file_name).write_text(systemd_units.format_unit(unit, "shop"))
    return commands


def test_only_the_process_that_marked_a_folder_is_stopped(tmp_path: Path) -> None:
    command = [sys.executable, "-c", MARKED, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        (tmp_path / "copy").mkdir()
        (tmp_path / "copy" / PID_NAME).write_text(str(process.pid))
        assert not stop_command(tmp_path / "copy")
        assert process.poll() is None

        assert stop_command(tmp_path)
        assert process.poll() is not None


def test_services_are_stopped_and_the_site_stays(as_root: list[str], tmp_path: Path) -> None:
    assert "nothing is running" in invoke_cli("down", tmp_path / "other").stdout
    assert as_root == []

    assert invoke_cli("down", tmp_path / "site").exit_code == 0
    assert as_root == [
        f"systemctl disable --now --quiet drlctl-{name}.service" for name in ("node", "controller")
    ]
    assert (tmp_path / "site" / "keys").exists()


def test_frigates_service_gets_its_options_and_is_uninstalled(
    as_root: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.operate.services.check_systemd", lambda: None)
    monkeypatch.chdir(tmp_path)
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    command = ["frigate", "--service", "--timeout=500ms", "--accept-models=sent", "--exact"]
    assert "drlctl join TOKEN" in invoke_cli(*command).stderr

    prepare_node(tmp_path / "site", "door", "device", NodeOptions())
    assert "fixed address" in invoke_cli(*command, "--listen=tcp://127.0.0.1:*").stderr
    assert "does not exist" in invoke_cli(*command, "--listen=ipc://my cams/detector").stderr
    assert as_root == []

    (tmp_path / "my cams").mkdir()
    assert invoke_cli(*command, "--listen=ipc://my cams/detector").exit_code == 0
    assert as_root[-1] == "systemctl restart --quiet drlctl-frigate.service"
    unit = tmp_path / "drlctl-frigate.service"
    lines = unit.read_text().splitlines()
    (start,) = [line for line in lines if line.startswith("ExecStart=")]
    assert set(shlex.split(start)) >= {
        f"--listen=ipc://{tmp_path}/my cams/detector",
        f"--accept-models={tmp_path}/sent",
        "--timeout=0.5s",
        "--exact",
    }
    assert set(lines) >= {
        f'Environment="DRLCTL_MACHINE={tmp_path}/site/node"',
        f'ReadWritePaths="{tmp_path}/my cams"',
        f'ReadWritePaths="{tmp_path}/sent"',
    }

    assert "Frigate now sees no objects" in invoke_cli("down").stdout
    assert "systemctl disable --now --quiet drlctl-frigate.service" in as_root
    assert invoke_cli("down", "--uninstall", "--yes").exit_code == 0
    assert f"rm -- {unit}" in as_root


def test_the_cameras_service_has_no_password_and_is_missed_and_uninstalled(
    as_root: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.operate.services.check_systemd", lambda: None)
    monkeypatch.setattr(Questions, "ask", lambda _: build_status({}))
    monkeypatch.chdir(tmp_path)
    for name, value in (environment(tmp_path) | {"SSL_CERT_FILE": "authority.pem"}).items():
        monkeypatch.setenv(name, value)
    prepare_node(tmp_path / "site", "door", "device", NodeOptions())
    file = tmp_path / "cameras.toml"
    unit = tmp_path / "drlctl-cameras.service"

    def install(source: str) -> str:
        file.write_text(f'cameras.door.source = "{source}"\nreceivers.log = "out/a.jsonl"')
        return invoke_cli("cameras", file.name, "--service", "--http=0.0.0.0:8010").stderr

    assert "would repeat this recording" in install("cameras.toml")
    assert as_root == []
    install("/dev/video0")
    assert "PrivateDevices" not in unit.read_text()

    install("rtsp://admin:s3cret@door/live")
    assert as_root[-1] == "systemctl restart --quiet drlctl-cameras.service"
    assert "s3cret" not in unit.read_text()
    assert f'"cameras" "{file}" "--http=0.0.0.0:8010" "--address="\n' in unit.read_text()
    assert set(unit.read_text().splitlines()) >= {
        "PrivateDevices=yes",
        f'BindReadOnlyPaths=-"{file}"',
        f'BindReadOnlyPaths=-"{tmp_path}/authority.pem"',
        f'Environment="SSL_CERT_FILE={tmp_path}/authority.pem"',
        f'ReadWritePaths="{tmp_path}/out"',
        f'ReadWritePaths="{get_reports_dir()}"',
    }

    assert "cameras is DOWN" not in invoke_cli("status").stdout
    (tmp_path / "multi-user.target.wants").mkdir()
    (tmp_path / "multi-user.target.wants" / unit.name).symlink_to(unit)
    assert "cameras is DOWN" in invoke_cli("status").stdout

    assert invoke_cli("down", "--uninstall", "--yes").exit_code == 0
    assert "systemctl disable --now --quiet drlctl-cameras.service" in as_root
    assert (f"rm -- {unit}" in as_root, file.exists()) == (True, True)


def test_uninstalling_asks_first(as_root: list[str], tmp_path: Path) -> None:
    command = ["down", str(tmp_path / "site"), "--uninstall"]
    assert invoke_cli(*command, typed="n\n").exit_code == 1
    assert (as_root, (tmp_path / "site").exists()) == ([], True)

    assert invoke_cli(*command, typed="y\n").exit_code == 0
    assert f"rm -- {tmp_path}/drlctl-controller.service" in as_root
    assert not (tmp_path / "site").exists()


@pytest.mark.usefixtures("as_root")
def test_neither_a_running_site_nor_another_folder_is_deleted(tmp_path: Path) -> None:
    invoke_cli("down", tmp_path, "--uninstall", "--yes")
    with occupy(tmp_path / "site" / RELEASES_NAME, ""):
        done = invoke_cli("down", tmp_path / "site", "--uninstall", "--yes")
    assert "still using" in done.stderr
    assert (tmp_path / "site" / "keys").exists()


OWN_FILES = (
    "net.onnx",
    "photos/red/1.jpg",
    "models/mine.onnx",
    "files/notes.txt",
    "keys/id_ed25519",
    "releases/2026.pdf",
    "jobs/first/model.safetensors",
    "cache/features.npy",
    "node/index.js",
)


@pytest.mark.usefixtures("empty_host")
def test_uninstalling_deletes_all_files_of_drlctl_and_none_of_the_user(tmp_path: Path) -> None:
    project = tmp_path / "project"
    for name in OWN_FILES:
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(name)
    (project / "empty").mkdir()
    (project / "link").symlink_to(tmp_path)
    before = set(project.rglob("*"))

    prepare_site(project)
    prepare_node(project, "hub", "edge", NodeOptions())
    publish(project, [add_net()], settings=[NO_IMAGE_CODECS])
    for number in range(NUM_KEPT + 1):  # old releases are removed
        publish(project, settings=[f"site.max_drift={3 + number}"])
    (project / "releases" / ".order.json.k3_x9a0b").touch()
    done = invoke_cli("down", project, "--uninstall", "--yes")

    assert "its other files stay" in " ".join(done.stdout.split())
    assert set(project.rglob("*")) == before
    assert [(project / name).read_text() for name in OWN_FILES] == list(OWN_FILES)


@pytest.mark.parametrize("name", ["pid", "init.json", "releases/1.json"])
def test_a_new_site_overwrites_no_file(name: str, tmp_path: Path) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("mine")
    with pytest.raises(InvalidConfig, match="would overwrite"):
        prepare_site(tmp_path)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [tmp_path / name]


def test_a_second_init_leaves_a_running_site_alone(tmp_path: Path) -> None:
    prepare_site(tmp_path)
    with occupy(tmp_path / RELEASES_NAME, "occupied"):
        done = invoke_cli("init", "--site", str(tmp_path), "--slo", "5s")
    assert done.exit_code == 78
    assert "is already running" in " ".join(done.output.split())
