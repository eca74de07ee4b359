"""Tests of `drlctl down`. They record the commands for systemd, and do not run them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from drlctl.cli import app
from drlctl.operate import systemd_units
from drlctl.operate.founding import prepare_site
from drlctl.operate.services import make_controller_unit, make_node_unit
from drlctl.operate.stopping import PID_NAME, stop_command
from drlctl.site.folder import RELEASES_NAME, occupy
from tests.support.live.sites import invoke_cli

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
    monkeypatch.setattr(
        systemd_units, "_run_as_root", lambda *words: commands.append(" ".join(words))
    )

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


def test_uninstalling_asks_first(as_root: list[str], tmp_path: Path) -> None:
    command = ["down", str(tmp_path / "site"), "--uninstall"]
    assert CliRunner().invoke(app, command, input="n\n").exit_code == 1
    assert (as_root, (tmp_path / "site").exists()) == ([], True)

    assert CliRunner().invoke(app, command, input="y\n").exit_code == 0
    assert f"rm -- {tmp_path}/drlctl-controller.service" in as_root
    assert not (tmp_path / "site").exists()


@pytest.mark.usefixtures("as_root")
def test_neither_a_running_site_nor_another_folder_is_deleted(tmp_path: Path) -> None:
    invoke_cli("down", tmp_path, "--uninstall", "--yes")
    with occupy(tmp_path / "site" / RELEASES_NAME, ""):
        done = invoke_cli("down", tmp_path / "site", "--uninstall", "--yes")
    assert "still using" in done.stderr
    assert (tmp_path / "site" / "keys").exists()


def test_a_second_init_leaves_a_running_site_alone(tmp_path: Path) -> None:
    prepare_site(tmp_path)
    with occupy(tmp_path / RELEASES_NAME, "occupied"):
        done = CliRunner().invoke(app, ["init", "--site", str(tmp_path), "--slo", "5s"])
    assert done.exit_code == 78
    assert "is already running" in " ".join(done.output.split())
