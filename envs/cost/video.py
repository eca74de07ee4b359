"""The decisions with a video codec, and their predictions.

Such a decision has the facts of the one that sends the plain input to the same server, except for
its bytes and its error. The bytes depend on the stream, so each observation offers them. A decision
whose codec is not offered is masked, and changes nothing about the others.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from drlctl.envs.cost.exit_paths import VIDEO_BYTES
from drlctl.envs.cost.latency import (
    COLUMNS,
    LINEAR,
    MAX_BYTES,
    MAX_SECONDS,
    Inputs,
    build_file_terms,
)
from drlctl.envs.cost.model import CostModel, list_video_decisions
from drlctl.envs.observation_batch import VIDEO_ROW, FloatArray
from drlctl.runtime.artifacts.losses import Allowance, JudgedModel, estimate_agreement
from drlctl.runtime.transport.codecs.video import CAMERA, QUANTISERS

_LATENCY = LINEAR.index("latency_s")
_IMPOSED = LINEAR.index("uplink_imposed")


def add_video_actions(
    cost_model: CostModel, model: JudgedModel, allowance: Allowance | None = None
) -> CostModel:
    """Append the decisions with `camera`, and with each H.264 that the model's build has measured.

    With an `allowance`, only those that it allows are added. Without one, the caller has to set the
    loss levels.
    """
    codecs = (CAMERA, *(codec for codec in QUANTISERS if codec in (model.evidence or ())))
    added = [
        decision
        for decision in list_video_decisions(cost_model.decisions, model, codecs)
        if decision not in cost_model and (allowance is None or allowance.allows(model, decision))
    ]
    if not added:
        return cost_model

    plain = [replace(decision, codec="identity") for decision in added]
    longer = cost_model.restrict([*cost_model.decisions, *plain])
    uplink_bytes = list(longer.uplink_bytes)
    wan_bytes = list(longer.wan_bytes)
    errors = list(longer.expected_error)
    for path, decision in enumerate(added, cost_model.num_exit_paths):
        uplink_bytes[path] = VIDEO_BYTES
        wan_bytes[path] = VIDEO_BYTES if wan_bytes[path] else 0.0
        if decision.codec != CAMERA:
            errors[path] = 1 - (1 - errors[path]) * (estimate_agreement(model, decision) or 0.0)

    levels = longer.loss_levels
    if levels and allowance is not None:
        levels = (*cost_model.loss_levels, *(allowance.classify(model, each) for each in added))
    return replace(
        longer,
        loss_levels=levels,
        decisions=(*cost_model.decisions, *added),
        uplink_bytes=tuple(uplink_bytes),
        wan_bytes=tuple(wan_bytes),
        expected_error=tuple(errors),
    )


class VideoEffects:
    """Corrects the predictions of a cost model's video decisions by `RawState.video`."""

    def __init__(self, cost_model: CostModel, dtype: npt.DTypeLike) -> None:
        self._dtype = dtype
        self._is_usual = ~cost_model.is_video[:, None]
        self._rows = np.array(
            [
                VIDEO_ROW.get(("edge" if decision.cuts[1] else "cloud", decision.codec), 0)
                for decision in cost_model.decisions
            ]
        )
        """[D] each decision's row of the offers."""
        owners = np.array(cost_model.exit_path_decision)
        self.paths = np.flatnonzero(cost_model.is_video[owners])
        """The exit paths with a video codec."""
        self._path_rows = self._rows[owners[self.paths]]
        self._usual_bytes = np.array(cost_model.uplink_bytes)[self.paths, None]

        per_byte = {name: np.zeros(len(owners)) for name in cost_model.per_file_byte}
        for link in ("uplink_bytes", "wan_bytes"):
            per_byte[link] = np.sign(getattr(cost_model, link))
        self._terms = build_file_terms(cost_model, per_byte)[:, self.paths].astype(dtype)
        """[LINEAR, paths, COLUMNS] the change of the terms for each further byte."""

    def find_offered(self, video: FloatArray) -> npt.NDArray[np.bool_]:
        """Find the decisions that need no video codec, or one that is offered, [D, N]."""
        return self._is_usual | (video[0, self._rows] > 0)

    def correct(self, terms: FloatArray, inputs: Inputs, video: FloatArray) -> FloatArray:
        """Correct the linear terms [LINEAR, V, N] in place.

        Returns:
            The offered bytes minus those of the cost model, [paths, N].
        """
        offered_bytes, coding_s = video[:, self._path_rows]
        more_bytes = np.minimum(offered_bytes, MAX_BYTES) - self._usual_bytes
        more_bytes = (more_bytes * (offered_bytes > 0)).astype(self._dtype)

        change = (self._terms @ inputs.rows[: len(COLUMNS)]) * more_bytes
        change[_IMPOSED] += more_bytes**2 / 2 * inputs["arrivals_inverse_rate"]
        change[_LATENCY] += np.minimum(coding_s, MAX_SECONDS)
        terms[:, self.paths] += change
        return more_bytes
