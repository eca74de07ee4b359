"""Tests of a network with several inputs and a response of several tensors on live nodes."""

from __future__ import annotations

import itertools
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.messages import Decision, TensorSpec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.zoo import ModelSpec
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.waiting import wait_for_all_tiers

pytestmark = [pytest.mark.timed, pytest.mark.long]


class Detector(nn.Module):
    """Scores and boxes of a masked sequence."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.hide = nn.Linear(4, 8), nn.Linear(8, 8)
        self.scores, self.boxes = nn.Linear(8, 3), nn.Linear(8, 4)

    def forward(self, x: torch.Tensor, mask: torch.Tensor) -> dict[str, torch.Tensor]:
        """float32 [N, T, 4] and int64 [N, T] -> scores [N, T, 3] and boxes [N, T, 4]"""
        features = torch.relu(self.hide(torch.relu(self.embed(x)))).masked_fill(
            mask[..., None] == 0, 0.0
        )
        return {"scores": self.scores(features), "boxes": self.boxes(features)}


def test_all_tensors_arrive_at_every_cut(tmp_path: Path) -> None:
    """A request with two tensors is answered with two, at every cut, also from the edge's result
    cache.
    """
    spec = ModelSpec(
        name="detector",
        factory=f"{__name__}:Detector",
        arguments={},
        input=TensorSpec(shape=(1, 5, 4), dtype="float32"),
        further_inputs={"mask": TensorSpec(shape=(1, 5), dtype="int64")},
        variants=("fp32",),
    )
    directory = build_spec(spec, tmp_path)
    manifest = load_manifest(directory)
    assert (manifest.input_names, manifest.output_names) == (("input", "mask"), ("scores", "boxes"))
    inputs = [
        np.random.default_rng(0).normal(size=(1, 5, 4)).astype(np.float32),
        np.array([[1, 1, 1, 0, 0]]),
    ]
    torch.manual_seed(spec.fit.seed)
    expected = Detector()(*map(torch.from_numpy, inputs))
    topology = Topology(telemetry_period_s=0.05, edge=TierConfig(cache=CacheConfig()))
    with (
        launch_nodes(topology, directory) as nodes,
        Context() as context,
        Session(context, nodes.device_address) as session,
    ):
        wait_for_all_tiers(session)
        reused = set()
        for cuts in itertools.combinations_with_replacement(range(manifest.num_stages + 1), 2):
            decision = Decision(model="detector", variant="fp32", cuts=cuts, exit=0)
            for fresh in (True, False):
                outcome, response = session.infer_tensors(
                    "detector", inputs, 5.0, decision, fresh=fresh
                )
                assert outcome.status == "ok", outcome.message
                reused.add(outcome.reused)
                for tensor, name in zip(response, manifest.output_names, strict=True):
                    np.testing.assert_allclose(
                        tensor, expected[name].detach().numpy(), rtol=0, atol=1e-5
                    )
        assert reused == {"no", "cache-exact"}
