"""Tests of the nodes of `drlctl node` and `drlctl up`."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.workload import WorkloadConfig
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import NotAllowed
from drlctl.runtime.messages import DataSpec, Decision, FitJob
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.system.cluster import in_scenario, published_system
from tests.runtime.node.test_process import serving

FETCHING = NodeConfig(name="edge", tier="edge", model_dirs=("/m",), upstream="tcp://cloud:7000")
PRIVATE = Scenario(name="private", workload=WorkloadConfig(max_similarity=0.0), fit=FitJob(data=DataSpec(private=True)))


def test_named_providers_replace_those_of_the_scenario() -> None:
    """`--provider` changes the node's own tier only."""
    config = in_scenario(FETCHING, load_scenario("calm"), providers=("cuda",))
    assert config.topology.edge.provider_order == ("cuda",)
    assert config.topology.cloud.provider_order == ()


def check_keeps_pictures(address: str, model: Path) -> None:
    """The device refuses to send an ordinary client's picture to the edge."""
    picture = np.zeros(load_manifest(model).input.shape, np.uint8)
    with Context() as context, Session(context, address) as session:
        outcome = session.infer("digits-cnn", picture, 30.0, Decision(model="digits-cnn", variant="fp32", cuts=(0, 7), exit=2))
    assert outcome.status == "bad_input"
    assert "max_similarity" in outcome.message


@pytest.mark.live
def test_a_device_that_is_started_by_hand_has_the_privacy_limit(digits_model: Path) -> None:
    """It takes the limit from its scenario."""
    with serving(in_scenario(NodeConfig(name="device", tier="device", preload=False), PRIVATE)) as node:
        check_keeps_pictures(node.address, digits_model)


@pytest.mark.live
def test_the_device_of_a_published_system_has_the_privacy_limit(digits_model: Path, tmp_path: Path) -> None:
    """As in `drlctl up`."""
    with published_system(PRIVATE, tmp_path / "state.json", lambda *_: None) as system:
        check_keeps_pictures(system.nodes.device_address, digits_model)


def test_a_job_cannot_declare_the_private_data_of_a_node_public() -> None:
    """The node's own scenario counts."""
    access = in_scenario(NodeConfig(name="device", tier="device", model_dirs=("/m",)), PRIVATE).training
    assert access.resolve(FitJob()) == FitJob()
    with pytest.raises(NotAllowed, match="private"):
        access.resolve(FitJob(architecture="centralised"))
