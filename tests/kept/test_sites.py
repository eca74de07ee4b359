"""The files of a site open whole in later versions, and one of a later format is left alone."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from drlctl.operate.founding import prepare_site
from drlctl.runtime.artifacts.release import RELEASE_FORMAT
from drlctl.runtime.core.device.ledger import LEDGER_FORMAT, load_ledger
from drlctl.runtime.errors import NewerFormat
from drlctl.runtime.keys.keyring import make_keys
from drlctl.runtime.storage.files import get_spare_path, write_json
from drlctl.site.follower import RunningMember
from drlctl.site.machine import MACHINE_FORMAT, read_machine
from drlctl.site.members import MEMBERS_FORMAT, read_members
from drlctl.site.releases import ReleaseFolder
from tests.kept.contents import KEPT, PRESENT
from tests.support.site.history import PREVIOUS, check_out

FORMATS = {
    "members.json": MEMBERS_FORMAT,
    "machine.json": MACHINE_FORMAT,
    "ledger.json": LEDGER_FORMAT,
    "releases/1.json": RELEASE_FORMAT,
}
READ_ALL = """
import sys
from pathlib import Path
import msgspec
from drlctl.runtime.core.device.ledger import load_ledger
from drlctl.site.machine import read_machine
from drlctl.site.members import read_members
from drlctl.site.releases import ReleaseFolder

site = Path(sys.argv[1])
machine = read_machine(site)
release = ReleaseFolder(site).read(1, frozenset({machine.controller_key})).release
values = [read_members(site), machine, load_ledger(site / "ledger.json"), release]
sys.stdout.buffer.write(msgspec.json.encode(values))
"""
"""`read_all` as a script for the previous release."""


def read_all(site: Path) -> list[Any]:
    """The value of each file in FORMATS as JSON. The release must have its signature."""
    machine = read_machine(site)
    assert machine is not None
    release = ReleaseFolder(site).read(1, frozenset({machine.controller_key})).release
    values = [read_members(site), machine, load_ledger(site / "ledger.json"), release]
    return msgspec.json.decode(msgspec.json.encode(values))


def read_stored(site: Path) -> list[Any]:
    *others, signed = (msgspec.json.decode((site / name).read_bytes()) for name in FORMATS)
    return [*others, signed["release"]]


def select_fields(value: Any, model: Any) -> Any:
    """The value with only the fields of `model`, at any depth. Raises KeyError if it lacks one."""
    if isinstance(model, dict):
        return {name: select_fields(value[name], part) for name, part in model.items()}
    if isinstance(model, list):
        return list(map(select_fields, value, model, strict=True))
    return value


@pytest.mark.parametrize("kept", sorted(KEPT.glob("*/site")), ids=lambda site: site.parent.name)
def test_each_stored_field_keeps_its_value(kept: Path) -> None:
    stored = read_stored(kept)
    assert select_fields(read_all(kept), stored) == stored


def test_each_file_of_this_version_names_its_format() -> None:
    found = [each["format"] for each in read_stored(PRESENT / "site")]
    assert found == list(FORMATS.values()), "run `make kept`"


@pytest.mark.long
def test_the_previous_release_reads_the_files_of_this_one(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-c", READ_ALL, PRESENT / "site"],
        env=os.environ | {"PYTHONPATH": str(check_out(PREVIOUS, tmp_path))},
        stdout=subprocess.PIPE,
        check=True,
    )
    found = msgspec.json.decode(done.stdout)
    assert found == select_fields(read_stored(PRESENT / "site"), found)


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A copy of this version's files with their spare copies, and with a key."""
    site = Path(shutil.copytree(PRESENT / "site", tmp_path / "site"))
    for name in FORMATS:
        shutil.copy(site / name, get_spare_path(site / name))
    make_keys(site / "keys")
    return site


def write_later_format(site: Path, name: str) -> None:
    """It has none of the known fields. The spare copy stays, as after a power cut."""
    content = {"format": FORMATS[name] + 1}
    write_json(site / name, {"release": content} if name.startswith("releases/") else content)


def list_contents(site: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in site.rglob("[!.]*") if path.is_file()}


def change_releases(site: Path) -> None:
    with ReleaseFolder(site).hold_lock():
        pytest.fail("the next release would lose what this version cannot read")


@pytest.mark.parametrize(
    ("name", "use"),
    [
        *((name, read_all) for name in FORMATS),
        ("members.json", prepare_site),
        ("releases/1.json", change_releases),
    ],
)
def test_a_later_format_is_refused_and_stays(
    site: Path, name: str, use: Callable[[Path], object]
) -> None:
    write_later_format(site, name)
    before = list_contents(site)
    with pytest.raises(NewerFormat, match=rf"^upgrade drlctl on this host: .*{name} was made by"):
        use(site)
    assert list_contents(site) == before


def test_a_running_node_does_not_replace_a_later_format(site: Path) -> None:
    machine = read_machine(site)
    assert machine is not None
    member = RunningMember(site, machine)
    write_later_format(site, "machine.json")
    before = (site / "machine.json").read_bytes()

    member.move("elsewhere.example")
    member.save()
    assert (site / "machine.json").read_bytes() == before
    assert "upgrade drlctl" in member.disk_fault
