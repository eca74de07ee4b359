"""Tests that live nodes stop a computation for which nobody waits any more."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.messages import Decision
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.waiting import wait_for_all_tiers
from tests.support.models.onnx_files import arrays, write

pytestmark = pytest.mark.timed

COUNTER = """(int64[1,N] x) => (float[1,2] y) {
    steps = ReduceMax<keepdims=0>(x)
    y = Loop(steps, yes, start) <
        body = step (int64 i, bool go, float[1,2] a) => (bool on, float[1,2] b) {
            on = Identity(go)  b = Cos(a)
        }
    >
}"""
"""Loops as often as its largest input says, so that admission control cannot foresee its time."""


@pytest.mark.long
def test_an_endless_computation_frees_the_only_worker_at_its_deadline(tmp_path: Path) -> None:
    """The endless input is also large, which gives it other run options."""
    file = write(tmp_path, COUNTER, yes=np.True_, start=np.zeros((1, 2), np.float32))
    examples = arrays(tmp_path, x=np.arange(8).reshape(4, 2))
    directory = build_spec(
        add_spec(str(file), ModelOptions(variants=("fp32",), samples=examples)), tmp_path
    )
    end = load_manifest(directory).num_stages
    topology = Topology(
        telemetry_period_s=0.05,
        peer_timeout_s=5.0,
        device=TierConfig(cores=1),
        edge=TierConfig(cores=1),
    )
    with (
        launch_nodes(topology, directory) as nodes,
        Context() as context,
        Session(context, nodes.device_address) as session,
    ):
        wait_for_all_tiers(session)
        for tier, cuts in enumerate([(end, end), (0, end)]):
            decision = Decision(model="net", variant="fp32", cuts=cuts, exit=0)
            endless, _ = session.infer_tensors("net", [np.full((1, 20), 10**12)], 1.0, decision)
            assert endless.status == "deadline", endless.message
            short, _ = session.infer_tensors("net", [np.full((1, 2), 3)], 20.0, decision)
            assert short.status == "ok", short.message
            assert short.breakdown.compute_s[tier] > 0
