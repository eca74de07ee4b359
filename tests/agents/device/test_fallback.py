"""Tests of a device's fallback policy."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.agents.device.fallback import load_fallback
from drlctl.operate.node import serve
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.storage.files import write_json
from tests.support.policies.bundles import make_cost_model


@pytest.fixture
def cost_model(tmp_path: Path) -> Path:
    """The cost model of a model `other`."""
    path = tmp_path / "cost-model.json"
    write_json(path, make_cost_model("other"))
    return path


def test_a_cost_model_of_another_model_is_refused(cost_model: Path, digits_model: Path) -> None:
    """A node does not start with a cost model of another model, and the error names both."""
    assert callable(load_fallback(cost_model, "other"))
    config = NodeConfig(
        name="device", tier="device", model_dirs=(str(digits_model),), cost_model=str(cost_model)
    )
    with pytest.raises(InvalidProfile, match=r"'other'.*'digits-cnn'"):
        serve(config)
