"""The files for deployment name options, files and metrics that exist."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import typer.main
import yaml

from drlctl.cli import app

ROOT = Path(__file__).parents[1]
DEPLOY = ROOT / "examples" / "deploy"
SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]


def unknown_options(command: str, text: str) -> set[str]:
    """The options in the text that `drlctl COMMAND` does not have."""
    group: Any = typer.main.get_command(app)
    return set(re.findall(r"--[a-z-]+", text)) - {name for parameter in group.commands[command].params for name in parameter.opts}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["device", "edge", "cloud", "controller", "client"])
def test_a_container_has_valid_options_and_only_its_own_keys(name: str) -> None:
    (line,) = SERVICES[name]["command"]
    assert unknown_options(line.split()[2], line) == set()
    assert [volume.partition(":")[0] for volume in SERVICES[name]["volumes"] if "keys" in volume] == [f"{name}-keys"]


def test_mounted_files_exist() -> None:
    sources = [volume.partition(":")[0] for service in SERVICES.values() for volume in service["volumes"]]
    assert [source for source in sources if source.startswith(".") and not (ROOT / source).exists()] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", ["node", "controller", "learner"])
def test_the_guide_gives_each_unit_valid_options(name: str) -> None:
    unit = (DEPLOY / "systemd" / f"drlctl-{name}.service").read_text()
    ((file, command),) = re.findall(r"EnvironmentFile=(\S+)\nExecStart=\S+ (\w+)", unit)
    (options,) = re.findall(rf'{file}.*\nOPTIONS="([^"]+)"', (ROOT / "docs" / "deploy.md").read_text())
    assert unknown_options(command, options) == set()


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    units = list(shutil.copytree(DEPLOY / "systemd", tmp_path / "units").glob("*.service"))
    for unit in units:
        unit.write_text(unit.read_text().replace("/opt/drlctl/bin/drlctl", "/bin/true"))
    done = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, check=False)
    assert [line for line in done.stderr.splitlines() if "drlctl" in line] == []


def test_alerts_name_metrics_that_exist() -> None:
    reference = "".join(page.read_text() for page in (ROOT / "docs" / "reference").glob("*-metrics.md"))
    assert set(re.findall(r"drlctl_\w+", (DEPLOY / "alerts.yml").read_text())) <= set(re.findall(r"drlctl_\w+", reference))
