"""Nodes shared by all live tests of training jobs, because starting processes that import torch
takes most of their time.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from drlctl.runtime.core.topology import Topology
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.training.access import TrainingAccess


@pytest.fixture(scope="package")
def state_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Folder for the state of jobs on the cluster."""
    return tmp_path_factory.mktemp("state")


@pytest.fixture(scope="package")
def cluster(digits_model: Path, state_dir: Path) -> Iterator[RunningNodes]:
    """Cloud, edge and three devices. A test that kills a node must restart it."""
    access = TrainingAccess(state_dir=str(state_dir))
    with launch_nodes(
        Topology(), digits_model, preload=False, num_devices=3, training=access
    ) as running:
        yield running
