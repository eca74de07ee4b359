"""The decisions with an offered codec, and their predictions.

These codecs are `compact` and those for video. Such a decision has the facts of the one that sends
the plain input to the same server, except for its bytes, its encoding and its error. Bytes and
encoding depend on the request, so each observation offers them. A decision whose codec is not
offered is masked, and changes nothing about the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from drlctl.envs.cost.decisions import list_offered_decisions
from drlctl.envs.cost.exit_paths import OFFERED_BYTES, OFFERED_S
from drlctl.envs.cost.latency import (
    COLUMNS,
    LINEAR,
    MAX_BYTES,
    MAX_SECONDS,
    Inputs,
    build_file_terms,
)
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import OFFER_ROW, FloatArray, RawState
from drlctl.runtime.artifacts.losses import Allowance, JudgedModel, estimate_agreement
from drlctl.runtime.artifacts.manifest import Manifest, count_payload_bytes
from drlctl.runtime.core.compact_inputs import MIN_INPUT_BYTES
from drlctl.runtime.transport.codecs import is_lossless
from drlctl.runtime.transport.codecs.compact import COMPACT
from drlctl.runtime.transport.codecs.video import CAMERA, QUANTISERS, takes_video

_LATENCY = LINEAR.index("latency_s")
_IMPOSED = LINEAR.index("uplink_imposed")


def list_offered_codecs(manifest: Manifest) -> tuple[str, ...]:
    """The codecs that a model's requests may be offered. Each H.264 must have been measured."""
    codecs: list[str] = []
    if takes_video(manifest.inputs):
        codecs += CAMERA, *(codec for codec in QUANTISERS if codec in (manifest.evidence or ()))

    has_free_axis = any(own.shape is None or None in own.shape for own in manifest.own_inputs)
    is_large = count_payload_bytes(manifest.inputs) >= MIN_INPUT_BYTES
    if is_large or has_free_axis or manifest.images is not None:
        codecs.append(COMPACT)
    return tuple(codecs)


def add_offered_actions(
    cost_model: CostModel,
    model: JudgedModel,
    codecs: Sequence[str],
    allowance: Allowance | None = None,
) -> CostModel:
    """Append the decisions with these codecs.

    With an `allowance`, only those that it allows are added. Without one, the caller has to set the
    loss levels.
    """
    added = [
        decision
        for decision in list_offered_decisions(cost_model.decisions, model, codecs)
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
        uplink_bytes[path] = OFFERED_BYTES
        wan_bytes[path] = OFFERED_BYTES if wan_bytes[path] else 0.0
        if not is_lossless(decision.codec):
            errors[path] = 1 - (1 - errors[path]) * (estimate_agreement(model, decision) or 0.0)

    levels = longer.loss_levels
    if levels and allowance is not None:
        levels = (*cost_model.loss_levels, *(allowance.classify(model, each) for each in added))
    extended = replace(
        longer,
        loss_levels=levels,
        decisions=(*cost_model.decisions, *added),
        uplink_bytes=tuple(uplink_bytes),
        wan_bytes=tuple(wan_bytes),
        expected_error=tuple(errors),
    )
    return _move_decoding(longer, extended, cost_model.num_exit_paths)


def _move_decoding(plain: CostModel, extended: CostModel, first_path: int) -> CostModel:
    """Let the device decode the image file and encode the input, on the new paths with `compact`.

    `plain` has the plain input on these paths.
    """
    times = {name: list(getattr(extended, name)) for name in plain.decoding_s}
    for path in range(first_path, extended.num_exit_paths):
        if extended.exit_path_steps[path].codec == COMPACT:
            times["device_s"][path] += OFFERED_S
            for name, times_s in times.items():
                moved_s = extended.decoding_s[name][path] - plain.decoding_s[name][path]
                times_s[path] = max(0.0, times_s[path] + float(moved_s))
    return replace(extended, **{name: tuple(times_s) for name, times_s in times.items()})


class Surplus(NamedTuple):
    """The offered amounts minus those of the cost model, each [offered paths, N].

    They are those of an input of the typical size.
    """

    num_bytes: FloatArray
    device_s: FloatArray


class OfferEffects:
    """Corrects the predictions of a cost model's offered decisions by `RawState.offers`."""

    def __init__(self, cost_model: CostModel, dtype: npt.DTypeLike) -> None:
        self._dtype = dtype
        self._is_usual = ~cost_model.needs_offer[:, None]
        self._rows = np.array(
            [
                OFFER_ROW.get(("edge" if decision.cuts[1] else "cloud", decision.codec), 0)
                for decision in cost_model.decisions
            ]
        )
        """[D] each decision's row of the offers."""
        owners = np.array(cost_model.exit_path_decision)
        self.paths = np.flatnonzero(cost_model.needs_offer[owners])
        """The exit paths with an offered codec."""
        self._path_rows = self._rows[owners[self.paths]]
        self._usual_bytes = np.array(cost_model.uplink_bytes)[self.paths, None]

        nothing = {name: np.zeros(len(owners)) for name in cost_model.per_file_byte}
        links = {link: np.sign(getattr(cost_model, link)) for link in ("uplink_bytes", "wan_bytes")}
        self._per_byte, self._per_second = (
            build_file_terms(cost_model, nothing | change)[:, self.paths].astype(dtype)
            for change in (links, {"device_s": np.ones(len(owners))})
        )
        """[LINEAR, paths, COLUMNS] the terms' change for a further byte, and a device's second."""

    def find_offered(self, offers: FloatArray) -> npt.NDArray[np.bool_]:
        """Find the decisions that need no offer, or have one, [D, N]."""
        return self._is_usual | (offers[0, self._rows] > 0)

    def correct(self, terms: FloatArray, inputs: Inputs, raw: RawState) -> Surplus:
        """Correct the linear terms [LINEAR, V, N] of states with offers, in place."""
        assert raw.offers is not None
        offered_bytes, coding_s, worker_s = raw.offers[:, self._path_rows]

        # The inputs multiply bytes by the scale, and times also by the device's time factor.
        scale = 1.0 if raw.input_scale is None else raw.input_scale
        more_bytes = np.minimum(offered_bytes, MAX_BYTES) / scale - self._usual_bytes
        more_bytes = (more_bytes * (offered_bytes > 0)).astype(self._dtype)
        more_s = (np.minimum(worker_s, MAX_SECONDS) / inputs["device_time"]).astype(self._dtype)

        columns = inputs.rows[: len(COLUMNS)]
        change = (self._per_byte @ columns) * more_bytes + (self._per_second @ columns) * more_s
        change[_IMPOSED] += more_bytes**2 / 2 * inputs["arrivals_inverse_rate"]
        change[_LATENCY] += np.minimum(coding_s, MAX_SECONDS)
        terms[:, self.paths] += change
        return Surplus(more_bytes, more_s)
