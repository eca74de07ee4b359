"""Tests of measuring the published tables again."""

import shlex
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks import publish
from benchmarks.tables import Journal, Provenance, Table, read_table

BENCHMARK = """
import sys
from pathlib import Path
from benchmarks.tables import Recorder

recorder = Recorder()
for name in ("speed", "unpublished"):
    table = recorder.start_table(name, "Speed", {"ms": ".1f"})
    table.add(float(Path(sys.argv[1]).read_text()))
    table.picture_path.write_bytes(b"picture")
sys.exit(int(sys.argv[2]))
"""
OLD = Provenance(command="", version="", commit="old", is_dirty=False, date="", host="")


def write_table(folder: Path, name: str, **origin: object) -> None:
    table = Table("Speed", replace(OLD, **origin), {"ms": ".1f"}, [[9.0]])
    (folder / f"{name}.json").write_bytes(table.encode())


def test_only_tables_of_the_present_code_are_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("benchmarks.tables.is_present_code", lambda commit: commit == "new")
    write_table(tmp_path, "current", command="a", commit="new")
    write_table(tmp_path, "dirty", command="b", commit="new", is_dirty=True)
    write_table(tmp_path, "old", command="a")

    assert list(publish.list_stale(tmp_path, []).items()) == [
        ("a", ["old"]),
        ("b", ["dirty"]),
    ]
    assert publish.list_stale(tmp_path, ["current", "dirty"]) == {"b": ["dirty"]}


def test_a_journal_gives_its_results_only_to_the_same_command_code_and_inputs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("benchmarks.tables.is_present_code", lambda commit: commit == "new")
    path, run = tmp_path / "costs.json", replace(OLD, command="a", commit="new")

    Journal(path, run).add("first", {"cost": 1.5})
    assert Journal(path, run).results == {"first": {"cost": 1.5}}
    assert Journal(path, replace(run, command="b")).results == {}
    assert Journal(path, run, b"other traces").results == {}

    for earlier in (replace(run, commit="old"), replace(run, is_dirty=True)):
        Journal(path, earlier).add("first", {"cost": 1.5})
        assert Journal(path, run).results == {}


@pytest.mark.slow
@pytest.mark.parametrize(("exit_code", "time_ms"), [(0, 1.5), (1, 9.0)])
def test_a_table_is_replaced_only_by_a_finished_run(
    exit_code: int, time_ms: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    inputs, published = tmp_path / "inputs", tmp_path / "results"
    monkeypatch.setattr(publish, "IMAGES", tmp_path)
    inputs.mkdir()
    published.mkdir()
    (inputs / "TIME").write_text("1.5")
    write_table(published, "speed.fast")

    command = shlex.join(["python", "-c", BENCHMARK, "TIME", str(exit_code)])
    missing = publish.measure(command, ["speed.fast", "absent"], inputs, published)

    assert missing == (["speed.fast", "absent"] if exit_code else ["absent"])
    assert [path.name for path in published.iterdir()] == ["speed.fast.json"]
    assert [path.name for path in tmp_path.glob("*.png")] == (
        [] if exit_code else ["speed.fast.png"]
    )
    table = read_table(published / "speed.fast.json")
    assert table.rows == [[time_ms]]
    assert table.provenance.command == ("" if exit_code else command)
