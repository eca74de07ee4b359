"""The files for deployment name options, files and metrics that exist."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import typer.main
import yaml
from msgspec.structs import replace

from drlctl.cli import app
from drlctl.operate.founding import prepare_site
from drlctl.operate.services import Unit, make_controller_unit, make_frontend_unit, make_node_unit
from drlctl.operate.systemd_units import format_unit
from drlctl.runtime.inference.providers import BackendConfig
from drlctl.site.first_boot import FirstBoot, save_first_boot
from drlctl.site.machine import NodeOptions

ROOT = Path(__file__).parents[1]
DEPLOY = ROOT / "examples" / "deploy"
MACHINES = ("device", "edge", "cloud")
SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]


def unknown_options(command: str, text: str) -> set[str]:
    """The options in the text that `drlctl COMMAND` does not have."""
    group: Any = typer.main.get_command(app)
    return set(re.findall(r"--[a-z-]+", text)) - {
        name for parameter in group.commands[command].params for name in parameter.opts
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", MACHINES)
def test_a_container_has_valid_options_and_only_its_own_keys(name: str) -> None:
    (line,) = SERVICES[name]["command"]
    assert unknown_options(line.split()[2], line) == set()
    assert {volume.partition(":")[0] for volume in SERVICES[name]["volumes"]} & set(MACHINES) == {
        name
    }


def test_mounted_files_exist() -> None:
    sources = [
        volume.partition(":")[0] for service in SERVICES.values() for volume in service["volumes"]
    ]
    assert [
        source for source in sources if source.startswith(".") and not (ROOT / source).exists()
    ] == []


@pytest.fixture
def units(tmp_path: Path) -> list[Unit]:
    """Those of a first machine, in a folder whose name needs quoting."""
    folder = tmp_path / 'my 100% "$site"'
    prepare_site(folder)
    file = tmp_path / "my cameras.toml"
    cameras = make_frontend_unit(
        "cameras", folder / "node", [str(file), "--http="], [tmp_path / "a"]
    )
    return [
        make_controller_unit(folder),
        make_node_unit(folder / "node"),
        cameras._replace(readable=[file]),
    ]


@pytest.mark.slow
def test_the_units_have_valid_options(units: list[Unit]) -> None:
    for command, *options in (unit.arguments for unit in units):
        assert unknown_options(command, " ".join(options)) == set()


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_systemd_accepts_the_units(units: list[Unit], tmp_path: Path) -> None:
    for unit in units:
        (tmp_path / unit.file_name).write_text(format_unit(unit, "root"))
    done = subprocess.run(
        ["systemd-analyze", "verify", *tmp_path.glob("*.service")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert [line for line in done.stderr.splitlines() if "drlctl" in line] == []


@pytest.mark.parametrize(
    ("options", "readable", "has_devices"),
    [
        (NodeOptions(data={"net": "/home/shop/photos"}), "/home/shop/photos", True),
        (NodeOptions(data={"net": "/root/photos"}, train_on="cpu:2"), "/root/photos", False),
        (
            NodeOptions(data={"net": "/root/a.npz"}, train_on="cpu", providers=("cuda",)),
            "/root/a.npz",
            True,
        ),
        (NodeOptions(allowed_policies=("/home/shop/own.py:Rule",)), "/home/shop/own.py", False),
        (
            NodeOptions(backend=BackendConfig(token_file="/home/shop/token")),
            "/home/shop/token",
            False,
        ),
    ],
)
def test_the_unit_follows_from_the_options(
    tmp_path: Path, options: NodeOptions, readable: str, *, has_devices: bool
) -> None:
    save_first_boot(tmp_path, FirstBoot(options=NodeOptions(providers=("cpu",)).override(options)))
    lines = format_unit(make_node_unit(tmp_path), "shop").splitlines()
    assert f'BindReadOnlyPaths=-"{readable}"' in lines
    assert ("PrivateDevices=yes" not in lines) == has_devices

    # "+" runs them outside the sandbox, and with "-" the node also starts without a driver.
    for command in ("nvidia-smi -L", "nvidia-modprobe -u -c 0"):
        assert (f"ExecStartPre=-+timeout 60 {command}" in lines) == has_devices


def test_only_the_node_gets_the_library_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commands that load the GPU's driver run as root, and must not load a user's library."""
    monkeypatch.setenv("LD_LIBRARY_PATH", "/home/shop/cuda")
    save_first_boot(tmp_path, FirstBoot(options=NodeOptions(providers=("cuda",))))
    lines = format_unit(make_node_unit(tmp_path), "shop").splitlines()
    (line,) = [line for line in lines if "LD_LIBRARY_PATH" in line]
    assert line.startswith('ExecStart="env" "LD_LIBRARY_PATH=/home/shop/cuda" "/')
    assert 'BindReadOnlyPaths=-"/home/shop/cuda"' in lines


HOME_FILES = {
    "mine.py": "import json, layers\nimport photos\ndef Net():\n    from lib.blocks import Block",
    "layers.py": "import mine",
    "lib/__init__.py": "",
    "lib/blocks.py": "from . import other\nimport sizes",
    "sizes.py": "",
    "work/nets.py": "from .parts import Part",
    "work/parts.py": "",
    "work/taxes.py": "",
    "json.py": "",
    "diary.py": "",
    "photos/me.jpg": "",
    ".ssh/id_ed25519": "",
}
OF_MINE = {"mine.py", "layers.py", "lib", "sizes.py"}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (NodeOptions(networks=("mine:Net",)), OF_MINE),
        (NodeOptions(networks=("transformers",)), set()),
        (NodeOptions(allowed_policies=("HOME/mine.py:Rule",)), OF_MINE),
        (NodeOptions(allowed_policies=("lib.blocks:Rule",)), {"lib", "sizes.py"}),
        (NodeOptions(data={"net": "dataset:work.nets:load"}), {"work/nets.py", "work/parts.py"}),
    ],
)
def test_a_unit_sees_only_the_allowed_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: NodeOptions, expected: set[str]
) -> None:
    home = tmp_path / "home"
    monkeypatch.setattr("drlctl.operate.systemd_units.HIDDEN_FOLDERS", (str(home),))
    # Other tests leave folders with their own modules on the search path.
    installed = [entry for entry in sys.path if not Path(entry).is_relative_to(tmp_path.parent)]
    monkeypatch.setattr(sys, "path", installed)
    for name, text in HOME_FILES.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(text)
    policies = tuple(each.replace("HOME", str(home)) for each in options.allowed_policies or ())
    options = replace(options, allowed_policies=policies, code_dir=str(home))
    save_first_boot(tmp_path / "machine", FirstBoot(options=options))

    unit = format_unit(make_node_unit(tmp_path / "machine"), "shop")
    readable = re.findall('BindReadOnlyPaths=-"(.*)"', unit)
    assert {Path(path).relative_to(home).as_posix() for path in readable} == expected


def test_alerts_name_metrics_that_exist() -> None:
    reference = "".join(
        page.read_text() for page in (ROOT / "docs" / "reference").glob("*-metrics.md")
    )
    assert set(re.findall(r"drlctl_\w+", (DEPLOY / "alerts.yml").read_text())) <= set(
        re.findall(r"drlctl_\w+", reference)
    )


@pytest.mark.slow
@pytest.mark.parametrize("file", ["controller.yaml", "edges.yaml"])
def test_a_pod_has_valid_options(file: str) -> None:
    workload = next(yaml.safe_load_all((DEPLOY / "kubernetes" / file).read_text()))
    (container,) = workload["spec"]["template"]["spec"]["containers"]
    command, *arguments = container["args"]
    assert unknown_options(command, " ".join(arguments)) == set()
