"""A host on which a user adds models and starts a node."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest

from drlctl.runtime.core.topology import Topology
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.node.config import NodeConfig
from drlctl.workflows.modelling.building import add_model

CLASSES = ("red", "green", "blue")
INPUTS = np.tile(np.eye(3, dtype=np.float32), (10, 1))
LABELS = np.arange(30) % 3


@pytest.fixture
def empty_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host without models, whose cache and data have separate folders."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DRLCTL_CACHE", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))


def add_net(order: tuple[int, ...] = (0, 1, 2), labels: np.ndarray = LABELS) -> Path:
    """Add the model `net`, whose class is its largest input.

    Every `order` of its hidden values gives the same predictions.
    """
    model = onnx.parser.parse_model(
        '<ir_version: 8, opset_import: ["": 17]> net (float[1,3] x) => (float[1,3] y)'
        "{ a = MatMul(x, first)  b = Relu(a)  y = MatMul(b, last) }"
    )
    mix = np.eye(3, dtype=np.float32)[list(order)]
    model.graph.initializer.extend(
        [
            onnx.numpy_helper.from_array(mix, "first"),
            onnx.numpy_helper.from_array(5 * mix.T, "last"),
        ]
    )
    onnx.save(model, "net.onnx")
    np.savez("net.npz", x=INPUTS, labels=labels, classes=np.array(CLASSES))
    return Path(add_model("net.onnx", ModelOptions(data="net.npz"), ignore_progress).directory)


def node_config(tier: Any, folder: Path, upstream: str = "") -> NodeConfig:
    """A node of this tier that serves the model in `folder`."""
    return NodeConfig(
        name=tier, tier=tier, model_dirs=(str(folder),), upstream=upstream, topology=Topology()
    )
