"""The rule that decides on a device when no policy does: the queue price on a cost model."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from drlctl.agents.learned.bundle import load_bundle
from drlctl.envs.cost.comparison import RequestComparer
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.files import read_json
from drlctl.runtime.messages import Decision, DeviceReport, Observation
from drlctl.serving.drift import MAX_DRIFT, DriftWatch, log_drift


def load_cost_model(path: Path, signers: Collection[str] | None = None) -> CostModel:
    """Read a cost model: a JSON file, or the one inside a bundle's folder.  `signers` as for `load_bundle`.

    Raises InvalidProfile or InvalidBundle.
    """
    if path.is_dir():
        return load_bundle(path, signers).manifest.cost_model
    return read_json(path, CostModel, "a cost model", error=InvalidProfile)


def queue_price_fallback(path: Path, model: str, signers: Collection[str] | None = None) -> DeviceFallback:
    """The queue price on the cost model in a file or bundle.  `signers` as for `load_bundle`.

    Raises what `load_cost_model` raises, and InvalidProfile for a cost model of another model than `model`, or one in which
    every decision uses the edge.
    """
    cost_model = load_cost_model(path, signers)
    if cost_model.model != model:
        raise InvalidProfile(f"{path} is a cost model of {cost_model.model!r}, but the device's first model is {model!r}")
    return DeviceFallback(cost_model)


class DeviceFallback(DriftWatch):
    """The queue price, corrected by the device's own reports."""

    def __init__(self, cost_model: CostModel, max_drift: float = MAX_DRIFT) -> None:
        """Raises InvalidProfile if every decision uses the edge."""
        if all(num_bytes > 0 for num_bytes in cost_model.uplink_bytes):
            raise InvalidProfile("the cost model has no decision that runs everything on the device, which it needs if the edge is down")
        super().__init__(RequestComparer(cost_model), max_drift)

    def check_version(self, manifest: Manifest) -> None:
        """Raise InvalidProfile if the cost model is for another version of the model."""
        if not self._model.fits_version(manifest.version):
            raise InvalidProfile(
                f"--cost-model is for version {self._model.model_version} of {manifest.model!r}, but the device has version"
                f" {manifest.version}; give a bundle that was trained for this version, or leave the option out"
            )

    def __call__(self, observation: Observation) -> Decision:
        """Decide one request."""
        return self.decide(observation)

    def read(self, report: DeviceReport, at_s: float) -> None:
        """Take in a report, and log drift."""
        before = self.beyond
        super().read(report, at_s)
        log_drift(report.name, before, self)
