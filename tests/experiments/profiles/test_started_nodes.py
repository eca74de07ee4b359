"""Tests of the nodes on which a profile is measured."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.envs.scenario import load_scenario
from drlctl.experiments.profiles.profiling import start_scenario_nodes


@pytest.mark.long
@pytest.mark.live
def test_a_fleet_is_measured_on_one_device(digits_model: Path) -> None:
    with start_scenario_nodes(
        load_scenario("local", settings=["topology.num_devices=3", "topology.num_edges=2"])
    ) as nodes:
        assert set(nodes.addresses) == {"device", "edge", "cloud"}
