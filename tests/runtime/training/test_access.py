"""Permissions of training jobs on a node."""

from __future__ import annotations

import inspect
import pkgutil
import subprocess
import sys
import typing
from pathlib import Path

import msgspec
import pytest
from torch import nn

from drlctl.runtime.errors import NotAllowed
from drlctl.runtime.messages import DataSpec, FitJob, NetworkSpec
from drlctl.runtime.models import networks
from drlctl.runtime.models.networks import NETWORKS
from drlctl.runtime.models.networks.factories import find_factory
from drlctl.runtime.models.spec.zoo import ZOO
from drlctl.runtime.training.access import TrainingAccess, make_access

NOT_FOR_JOBS = {"blocks", "cells", "factories", "pixels", "state_dicts"}
"""Layers and functions that networks share, and a network whose arguments name a file to read."""


@pytest.mark.parametrize("name", sorted(NETWORKS))
def test_a_listed_network_is_a_function_that_returns_one_and_opens_no_file(name: str) -> None:
    """No argument is a string, so none can be a path."""
    factory = find_factory(name)
    assert inspect.isfunction(factory)
    assert factory.__module__ == name.partition(":")[0]
    hints = typing.get_type_hints(factory)
    assert issubclass(hints.pop("return"), nn.Module)
    assert not {str, Path} & set(hints.values())


def test_every_network_is_listed() -> None:
    """Every module of the package, and every network in the model zoo."""
    files = {module.name for module in pkgutil.iter_modules(networks.__path__)} - NOT_FOR_JOBS
    listed = {name.partition(":")[0] for name in NETWORKS}
    assert {f"{networks.__name__}.{file}" for file in files} <= listed
    assert {spec.factory for spec in ZOO.values()} <= NETWORKS


@pytest.fixture
def access(tmp_path: Path) -> TrainingAccess:
    """A state folder with outgoing and circular links, and an allowed data set and network."""
    state, outside = tmp_path / "state", tmp_path / "outside"
    for folder in (state / "earlier", outside):
        folder.mkdir(parents=True)
    (state / "link").symlink_to(outside)
    (state / "loop").symlink_to(state / "loop")
    return TrainingAccess(
        networks=("mine:network",),
        data={"cifar": "/data/cifar-10", "base": "/runs/base"},
        state_dir=str(state),
    )


@pytest.mark.parametrize(
    "name",
    [
        "os:mkdir",
        "drlctl.runtime.node.launch:Process",
        "drlctl.runtime.models.networks.cells:cell_network",
        "mine:network2",
        "",
    ],
)
def test_networks_are_allowed_by_their_full_names(access: TrainingAccess, name: str) -> None:
    with pytest.raises(NotAllowed, match="--allow-network"):
        access.resolve(FitJob(network=NetworkSpec(factory=name)))


@pytest.mark.parametrize(
    "name",
    ["..", "../outside", "earlier/../../outside", "/etc", "link", "link/x", "loop", ".", "a\0b"],
)
def test_state_is_below_its_folder(access: TrainingAccess, name: str) -> None:
    """For reading and writing."""
    with pytest.raises(NotAllowed, match="folder for jobs"):
        access.resolve(FitJob(folder=name))


@pytest.mark.parametrize("name", ["..", "/etc", "cifar/..", "earlier", ""])
def test_data_sets_are_known_by_name(access: TrainingAccess, name: str) -> None:
    """Names are never used as paths."""
    with pytest.raises(NotAllowed, match="no data set named"):
        access.resolve(FitJob(data=DataSpec(source=name)))


def test_names_become_the_paths_of_this_node(access: TrainingAccess) -> None:
    """Allowed data sets, and files below the state folder. The rest of the job is unchanged."""
    job = FitJob(data=DataSpec(source="cifar"), folder="new", rounds=7)
    resolved = access.resolve(job)
    state = Path(access.state_dir).resolve()
    assert (resolved.data.source, resolved.folder) == ("/data/cifar-10", str(state / "new"))
    assert msgspec.structs.replace(resolved, data=job.data, folder=job.folder) == job


def test_without_settings_there_are_the_projects_networks_and_digits() -> None:
    """Jobs that save state are refused."""
    assert TrainingAccess().resolve(FitJob()) == FitJob()
    with pytest.raises(NotAllowed, match="if it has one"):
        TrainingAccess().resolve(FitJob(folder="x"))


def test_nodes_that_are_started_for_jobs_allow_these_and_no_others() -> None:
    """The name of each path is the path itself."""
    jobs = (
        FitJob(data=DataSpec(source="a.npz")),
        FitJob(network=NetworkSpec(factory="mine:network")),
    )
    access = make_access(jobs)
    assert [access.resolve(job) for job in jobs] == list(jobs)
    assert access.networks == ("mine:network",)
    assert set(access.data) == {"digits", "a.npz"}


@pytest.mark.slow
def test_nothing_that_is_refused_is_imported(tmp_path: Path) -> None:
    """The refused module would write a file when imported."""
    (tmp_path / "trap.py").write_text("open('sprung', 'w')\n")
    code = (
        "from drlctl.runtime.messages import FitJob, NetworkSpec\n"
        "from drlctl.runtime.training.access import TrainingAccess\n"
        "TrainingAccess().resolve(FitJob(network=NetworkSpec(factory='trap:network')))\n"
    )
    root = str(Path(__file__).parents[3])
    ran = subprocess.run(
        [sys.executable, "-c", code],
        cwd=tmp_path,
        env={"PYTHONPATH": root},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "NotAllowed" in ran.stderr
    assert not (tmp_path / "sprung").exists()
