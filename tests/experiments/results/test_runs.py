"""Tests of run folders."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from drlctl.envs.scenario import list_shipped_scenarios, load_scenario
from drlctl.experiments.results.runs import collect_versions, create_run, lock_run, open_run
from drlctl.runtime.errors import InvalidInput
from tests.support.experiments.toy_system import toy_scenario

NOON = datetime(2026, 1, 2, 12, 0, 0, tzinfo=UTC)


def test_a_run_says_what_was_asked(tmp_path: Path) -> None:
    """A run folder has the command, the seeds, versions, the time and the scenario."""
    scenario = toy_scenario()
    command = ["drlctl", "evaluate", "my file.toml"]
    folder = create_run(
        tmp_path / "runs", scenario, command=command, seeds=(5, 6), learned="learned", now=NOON
    )
    assert folder.path.name == "toy-20260102-120000"
    info = open_run(folder.path).load_info()
    assert (info.command, info.seed, info.seeds, info.learned) == (
        "drlctl evaluate 'my file.toml'",
        5,
        (5, 6),
        "learned",
    )
    assert info.created_at == "2026-01-02T12:00:00+00:00"
    assert {"python", "numpy"} <= info.versions.keys()
    assert folder.load_scenario() == scenario


def test_automatic_names_never_meet(tmp_path: Path) -> None:
    """Runs that start in the same second get different names."""
    names = [
        create_run(tmp_path, toy_scenario(), command=["x"], seeds=(1,), now=NOON).path.name
        for _ in range(3)
    ]
    assert names == ["toy-20260102-120000", "toy-20260102-120000-2", "toy-20260102-120000-3"]


def test_a_given_name_is_never_written_over(tmp_path: Path) -> None:
    """A second run with the same name is refused, and the first one does not change."""
    folder = create_run(tmp_path, toy_scenario(), command=["first"], seeds=(1,), name="mine")
    with pytest.raises(InvalidInput, match="choose another name"):
        create_run(tmp_path, toy_scenario(), command=["second"], seeds=(1,), name="mine")
    assert folder.load_info().command == "first"


@pytest.mark.parametrize(
    "name", ["", ".", "..", "../up", "a/b", "-rf", "a b", "x" * 101, "a\n", "é"]
)
def test_names_that_are_no_folder(tmp_path: Path, name: str) -> None:
    """A name that leaves the runs folder or looks like an option is refused."""
    with pytest.raises(InvalidInput, match="a run's name"):
        create_run(tmp_path, toy_scenario(), command=["x"], seeds=(1,), name=name)
    assert list(tmp_path.iterdir()) == []


def test_odd_scenario_names_make_plain_folders(tmp_path: Path) -> None:
    """Special characters in a scenario's name do not change the location of the run folder."""
    scenario = msgspec.structs.replace(toy_scenario(), name="../../etc/ passwd é")
    folder = create_run(tmp_path, scenario, command=["x"], seeds=(1,), now=NOON)
    assert folder.path.parent == tmp_path
    assert folder.path.name == "etc-passwd-20260102-120000"


def test_a_run_needs_seeds(tmp_path: Path) -> None:
    """A run without seeds, or with a repeated one, is refused."""
    for seeds in ((), (1, 2, 1)):
        with pytest.raises(InvalidInput, match="at least one seed and no seed twice"):
            create_run(tmp_path / "runs", toy_scenario(), command=["x"], seeds=seeds)
    assert not (tmp_path / "runs").exists()


def test_other_folders_are_not_runs(tmp_path: Path) -> None:
    """A folder with a missing or corrupt run.json is refused."""
    with pytest.raises(InvalidInput, match="not a run folder"):
        open_run(tmp_path)
    (tmp_path / "run.json").write_bytes(b"\xff{")
    with pytest.raises(InvalidInput, match=r"run\.json is not a run's description"):
        open_run(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", list_shipped_scenarios())
def test_shipped_scenarios_survive_the_copy(name: str, tmp_path: Path) -> None:
    """The saved scenario.toml equals the scenario."""
    scenario = load_scenario(name)
    folder = create_run(tmp_path, scenario, command=["drlctl"], seeds=[1])
    assert folder.load_scenario() == scenario


def test_a_folder_is_played_in_by_one_at_a_time(tmp_path: Path) -> None:
    """Only one process at a time can use a run folder."""
    folder = create_run(tmp_path, toy_scenario(), command=["drlctl"], seeds=[1])
    with (
        lock_run(folder),
        pytest.raises(InvalidInput, match="another process uses"),
        lock_run(folder),
    ):
        pass
    with lock_run(folder):
        pass


def test_versions_are_of_what_is_installed() -> None:
    """Only installed packages have a version."""
    assert all(isinstance(version, str) and version for version in collect_versions().values())
