"""The rule that decides on a device when no policy does: the queue price on a cost model."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from drlctl.agents.learned.bundle import load_bundle
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.files import read_json
from drlctl.serving.drift import DriftWatch


def load_cost_model(path: Path, signers: Collection[str] | None = None) -> CostModel:
    """Read a cost model: a JSON file, or the one inside a bundle's folder.  `signers` as for `load_bundle`.

    Raises InvalidProfile or InvalidBundle.
    """
    if path.is_dir():
        return load_bundle(path, signers).manifest.cost_model
    return read_json(path, CostModel, "a cost model", error=InvalidProfile)


def queue_price_fallback(path: Path, model: str, signers: Collection[str] | None = None) -> DriftWatch:
    """The queue price on the cost model in a file or bundle.  `signers` as for `load_bundle`.

    Raises what `load_cost_model` raises, and InvalidProfile for a cost model of another model than `model`, or one in which
    every decision uses the edge.
    """
    cost_model = load_cost_model(path, signers)
    if cost_model.model != model:
        raise InvalidProfile(f"{path} is a cost model of {cost_model.model!r}, but the device's first model is {model!r}")
    return DriftWatch(cost_model)
