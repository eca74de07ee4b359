"""Gives a fallback to a device without a release, such as in a live comparison.

The fallback is the queue price on a cost model.

The launching process writes the cost model with `stage_cost_model`, and starts its nodes with
NODE_ENTRY. The device then reads the file with `load_fallback`.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from drlctl.agents.device.drift import DriftWatch
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.storage.files import read_json, write_json

NODE_ENTRY = "drlctl.operate.node"
"""The module that runs a node with such a fallback."""


@contextlib.contextmanager
def stage_cost_model(cost_model: CostModel) -> Iterator[Path]:
    """A temporary file with the cost model, for `launch_nodes`."""
    with tempfile.TemporaryDirectory(prefix="drlctl-") as folder:
        path = Path(folder) / "cost-model.json"
        write_json(path, cost_model)
        yield path


def load_fallback(path: Path, model: str) -> DriftWatch:
    """The queue price on the cost model in a file.

    Raises InvalidProfile for a damaged file, a cost model of another model than `model`, or one in
    which every decision uses the edge.
    """
    cost_model = read_json(path, CostModel, "a cost model", error=InvalidProfile)
    if cost_model.model != model:
        raise InvalidProfile(
            f"{path} is a cost model of {cost_model.model!r}, but the device's first model is"
            f" {model!r}"
        )
    return DriftWatch(cost_model)
