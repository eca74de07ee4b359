"""The manifest of a model: its stages, exits and variants, and one ONNX file per segment.

A model folder contains `manifest.json`, ONNX segments, and one weights file per variant that its
segments share. With S stages, and exit e after n_e stages:

    body segment  "i-j"    stages [i, j), 0 <= i < j <= S                 cut i -> cut j
    exit segment  "i-jxe"  stages [i, j) and the head of exit e, j = n_e  cut i -> logits

Cut k is the boundary before stage k. Cut 0 is the raw input. A cut may have several tensors. The
head of an exit is the layers that turn the tensors of its cut into a prediction. A node runs a
segment in a session of ONNX Runtime. Reference seconds are computing times on the host that built
the model.
"""

from __future__ import annotations

import functools
import hashlib
import math
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import Allowance, Evidence
from drlctl.runtime.artifacts.reading import CLASS_MAP, MAP, Reading
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.artifacts.text_input import TextInput
from drlctl.runtime.artifacts.text_list import has_list_form
from drlctl.runtime.artifacts.version import NOT_IN_VERSION, compute_version
from drlctl.runtime.errors import (
    InvalidDecision,
    InvalidTensor,
    UnknownModel,
    describe_unknown_name,
)
from drlctl.runtime.media.images import Frame, ImageSpec, decode_image
from drlctl.runtime.messages import TIERS, Decision, TensorSpec, Tier
from drlctl.runtime.messages.artifacts import Sha256
from drlctl.runtime.storage.files import resolve_below, write_json
from drlctl.runtime.storage.newer_data import (
    describe_newer_file,
    find_unknown_fields,
    has_unknown_name,
)
from drlctl.runtime.transport.codecs import find_codec
from drlctl.runtime.transport.codecs.raw import count_raw_bytes, format_specs

MANIFEST_NAME = "manifest.json"
FORMAT = 2
"""Format of model folders.

Raise it if a field changes its meaning or its default, but not for a new field with a default.
"""
WEIGHTS_NAME = "weights.safetensors"
SMALL_WEIGHTS_BYTES = 4 << 20
"""If a variant's weights are smaller than this, each of its segments has its own session."""
LARGE_WEIGHTS_BYTES = 32 << 20
"""The size of copied weights from which the whole network gets no session of its own.

If such a session would copy fewer bytes, it is opened beside those of the stages.
"""
MIN_SIMILARITY = 1e-9
"""The lowest similarity assigned to data that leave the device.

It is above 0, so that a limit of 0 keeps everything on the device.
"""


class StoredFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file in a model folder, with the hash of its content."""

    path: str
    sha256: Sha256
    num_bytes: int


class SegmentFile(StoredFile, frozen=True, kw_only=True):
    """The ONNX file of a segment, with small constants. It refers to large weights by name."""

    weights: tuple[str, ...] = ()
    """Names of the tensors that it uses from the variant's `weights` file."""
    any_batch: bool = False
    """Whether it supports any batch size; else only 1."""


class VariantInput(msgspec.Struct, frozen=True):
    """The input of a variant's graph, and its preprocessing.

    The fields mean the same as in `Manifest`.
    """

    own_inputs: tuple[TensorType, ...]
    images: ImageSpec | None = msgspec.field(name="pictures")
    input: TensorSpec
    is_stretched: bool = False
    """Whether it has another aspect ratio, and so must be resized from the full model's input."""


class VariantInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One variant of the model, for example quantised."""

    cuts: tuple[tuple[TensorSpec, ...], ...]
    """Tensors of each cut 0..S with batch size 1. Cut S is before the last exit's head."""
    preprocessing: VariantInput | None = None
    """Set for a lower resolution, and for another model for images.

    Cut 0 still has the full model's input, which nodes convert.
    """
    varying: bool = False
    """Whether shapes depend on the input.

    Those in `cuts` and `outputs` are then the shapes of a typical request.
    """
    parameters: dict[str, tuple[int | float, ...]] = {}
    """The values of tensors that hold sizes or settings.

    Measurements cannot replace these by random values. The key "2/0" stands for tensor 0 of cut 2.
    """
    segments: dict[str, SegmentFile]
    weights: StoredFile | None = None
    """safetensors file with the large tensors, each once. None if there are none."""
    outputs: tuple[tuple[TensorSpec, ...], ...] = ()
    """The tensors of each exit's prediction.

    These are a classifier's logits, an image, or several tensors such as classes and boxes.
    """
    stage_reference_s: tuple[float, ...]
    """Median seconds of each stage on the host that built the model.

    Emulated tiers multiply these.
    """
    head_reference_s: tuple[float, ...]
    """Median seconds of each exit's head on the host that built the model."""
    accuracy: dict[str, tuple[float, ...]]
    """Split ("validation", "test") -> share of correct predictions of each exit.

    Empty for models without data.
    """
    largest_difference: float | None = None
    """Largest absolute difference of an output value to that of the untouched model, at any cut.

    None: they could not be compared.
    """
    exit_thresholds: tuple[float, ...] = ()
    """Threshold of the normalised entropy for an early exit, for all exits but the last.

    Empty if it was not calibrated.
    """
    exit_shares: tuple[float, ...] = ()
    """Share of the validation examples that stop at each exit."""
    checks: tuple[tuple[float, ...], ...] = ()
    """For each exit of a classifier, its checks on the validation examples.

    Cascades start from them. See runtime/inference/calibration.py.
    """
    reconstruction_ssim: tuple[float, ...] = ()
    """Structural similarity between images and their best reconstruction from each cut 0..S.

    It is empty if it was not measured.
    `drlctl profile --privacy` measures it (runtime/models/privacy/leakage.py).
    """
    size_bytes: int
    """File size of the whole model with all exits."""
    num_parameters: int = 0
    """Number of parameters of the trained network with all exits."""
    flops: int = 0
    """The number of operations for one input through all stages and heads.

    `drlctl.runtime.models.learn.counting` counts them.
    """

    @property
    def stored_bytes(self) -> int:
        """Total size of its segments and weights in the model folder."""
        return sum(
            file.num_bytes for file in {*self.segments.values(), self.weights} if file is not None
        )

    def compute_exit_costs_s(self, exit_ends: tuple[int, ...]) -> list[float]:
        """The reference seconds until each exit.

        They cover its stages, its head, and the heads of earlier exits.
        """
        return [
            sum(self.stage_reference_s[:end]) + sum(self.head_reference_s[: exit + 1])
            for exit, end in enumerate(exit_ends)
        ]

    @property
    def is_small(self) -> bool:
        """Whether every segment can have a copy of its weights."""
        return self.weights is None or self.weights.num_bytes < SMALL_WEIGHTS_BYTES

    def is_worth_a_session(self, start: int, stop: int, shared_bytes: int = 0) -> bool:
        """Whether stages [start, stop) get a session of their own.

        Such a session copies the weights, except for `shared_bytes` of them. A chain of the stages'
        sessions takes 7 to 20 % more time (ResNet-18 and MobileNetV2 in eight stages).
        """
        if stop - start < 2 or self.weights is None or self.is_small:
            return True
        is_whole = stop - start == len(self.stage_reference_s)
        return is_whole and self.weights.num_bytes - shared_bytes < LARGE_WEIGHTS_BYTES

    def list_sessions(
        self, start: int, stop: int, exit: int | None, *, is_compact: bool = False
    ) -> list[tuple[int, int, int | None]]:
        """The segments whose sessions compute stages [start, stop) and the head of `exit`, if any.

        With `is_compact`, a chain of single stages saves memory, even if one session would be
        faster.
        """
        must_chain = is_compact and stop - start > 1 and not self.is_small
        if self.is_worth_a_session(start, stop) and not must_chain:
            return [(start, stop, exit)]
        return [
            *((stage, stage + 1, None) for stage in range(start, stop - 1)),
            (stop - 1, stop, exit),
        ]

    def count_cut_bytes(self, cut: int) -> int:
        """Total raw size of the tensors of a cut."""
        return count_payload_bytes(self.cuts[cut])


class ImageInput(ImageSpec, frozen=True, kw_only=True):
    """How nodes turn an image file into a model's input, and how long decoding takes."""

    decode_s: float = 0.0
    """Reference seconds for any file on the host that built the model."""
    decode_s_per_byte: float = 0.0
    """Additional seconds per byte of the file."""

    def estimate_reference_s(self, num_bytes: int) -> float:
        """Reference seconds for a file."""
        return self.decode_s + self.decode_s_per_byte * num_bytes


class Manifest(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """A model's stages, exits and variants."""

    format: int = FORMAT
    model: str
    classes: tuple[str, ...]
    """Names of the classes of a classifier or detector.

    Empty for other models, and for those that were not trained.
    """
    prediction_type: str = msgspec.field(name="answer", default="class")
    """Kind of the prediction (runtime/inference/quality.py)."""
    reading: Reading = Reading()
    num_stages: int
    exit_ends: tuple[int, ...]
    """Number of stages before each exit, increasing; the last is num_stages."""
    input_names: tuple[str, ...] = ()
    """Names of the tensors of a request, in their order."""
    sampling_rate_hz: int = 0
    """The sampling rate of a model whose input is sound samples. 0: the input is something else."""
    standardises_sounds: bool = False
    """Whether the samples of a sound get the mean 0 and the variance 1."""
    images: ImageInput | None = msgspec.field(name="pictures", default=None)
    """None: requests of this model cannot be image files."""
    text: TextInput | None = None
    """None: requests of this model cannot be plain text."""
    output_names: tuple[str, ...] = ()
    """Names of the tensors of the last exit's prediction, such as the keys of a dictionary."""
    own_inputs: tuple[TensorType, ...] = ()
    """The inputs that the first stage of a user's network takes.

    A request may carry them in place of an image. There are none for a network that drlctl has
    trained or comes with, which takes the tensors of cut 0 and normalises images itself.
    """
    own_outputs: tuple[TensorType, ...] = ()
    """The outputs of a user's network."""
    metadata: dict[str, str] = {}
    """The metadata of a file of Ultralytics, which its HTTP client asks for."""
    origins: dict[str, str] = {}
    """Name of a setting -> where its value comes from (runtime/models/spec/settings.py)."""
    notes: tuple[str, ...] = ()
    """What the model lacks and why, such as cuts or a variant."""
    warnings: tuple[str, ...] = ()
    """Signs that its settings are wrong."""
    variants: dict[str, VariantInfo]
    evidence: dict[str, Evidence] | None = None
    """The measured agreement of each lossy technique, by name.

    None for a model that comes with drlctl.
    """
    dataset: str
    """Name of the data, but never a path, because all nodes get it. Empty without data."""
    built_on: str
    """Host on which the reference times were measured."""
    source_hash: str = ""
    """The content hash of the ONNX file whose outputs the full model gives (source.py).

    It is empty for other models.
    """
    is_unlabelled: bool = False
    """Whether the full model's predictions stand in for labels.

    If so, each accuracy is only the agreement with the full model.
    """

    @functools.cached_property
    def version(self) -> str:
        """Hash of everything that decides the predictions.

        Add fields that are only measured to `NOT_IN_VERSION` in version.py.
        """
        return compute_version(self)

    def check(self, decision: Decision) -> None:
        """Raise UnknownModel or InvalidDecision if this model cannot carry out the decision."""
        if decision.model != self.model:
            raise UnknownModel(
                f"expected a decision for {self.model!r}, got one for {decision.model!r}"
            )
        if decision.variant not in self.variants:
            raise UnknownModel(
                describe_unknown_name(
                    f"variant of {self.model}", decision.variant, sorted(self.variants)
                )
            )
        if decision.exit >= len(self.exit_ends):
            raise InvalidDecision(
                f"exit {decision.exit} of {self.model!r} does not exist; exits are"
                f" 0..{len(self.exit_ends) - 1}"
            )

        end = self.exit_ends[decision.exit]
        if decision.cuts[1] > end:
            raise InvalidDecision(
                f"partition points {decision.cuts} go past exit {decision.exit}, which ends after"
                f" {end} stages"
            )
        if decision.early_exit and not self.variants[decision.variant].exit_thresholds:
            raise InvalidDecision(
                f"early_exit needs calibrated thresholds, which {self.model}/{decision.variant}"
                " does not have"
            )

        find_codec(decision.codec)
        if decision.first is not None:
            self._check_cascade(decision, *decision.first)
        if decision.pin is not None and decision.pin.backup is not None:
            variant, exit = decision.pin.backup
            self.check(Decision(model=self.model, variant=variant, cuts=(0, 0), exit=exit))

    def _check_cascade(self, decision: Decision, variant: str, exit: int) -> None:
        if variant not in self.variants:
            raise UnknownModel(
                describe_unknown_name(f"variant of {self.model}", variant, sorted(self.variants))
            )

        escalation = (decision.variant, decision.exit, decision.early_exit, decision.codec)
        if escalation != (self.full_variant, len(self.exit_ends) - 1, False, "identity"):
            raise InvalidDecision(
                f"a cascade must escalate to the full model without a codec, got {decision.label()}"
            )

        checks = self.variants[variant].checks
        if exit >= len(checks) or not checks[exit]:
            raise InvalidDecision(
                f"a cascade needs a lossy step that the build has calibrated, which {variant}"
                f" x{exit} is not"
            )

    def check_tensors(self, variant: str, cut: int, specs: tuple[TensorSpec, ...]) -> None:
        """Raise InvalidTensor unless `specs` describes the tensors of the cut.

        At cut 0, an image file is valid too.
        """
        info = self.variants[variant]
        expected = info.cuts[cut]
        if specs == expected or (cut == 0 and (self.is_file(specs) or self.are_own_inputs(specs))):
            return
        if (
            cut > 0
            and info.varying
            and [spec.dtype for spec in specs] == [spec.dtype for spec in expected]
        ):
            return  # ONNX Runtime checks the shapes
        if self.is_text_list(variant, cut, specs):
            return  # the worker checks each text

        want = format_specs(expected)
        if cut == 0 and self.own_inputs:
            want = ", ".join(map(str, self.own_inputs)) + (
                f", an image file, or {want}" if self.images else ""
            )

        raise InvalidTensor(
            f"cut {cut} of {self.model}/{variant} carries {want}; got"
            f" {format_specs(specs) or 'nothing'}"
        )

    def are_own_inputs(self, specs: Sequence[TensorSpec]) -> bool:
        """Whether the tensors of a request are those that a user's network takes."""
        return 0 < len(specs) == len(self.own_inputs) and all(
            map(TensorType.accepts, self.own_inputs, specs, strict=True)
        )

    def is_text_list(
        self, variant: str, cut: int, tensors: Sequence[TensorSpec | np.ndarray]
    ) -> bool:
        """Whether the tensors at a cut are those of several texts (text_list.py)."""
        return self.text is not None and has_list_form(tensors, self.variants[variant].cuts[cut])

    def is_file(self, specs: Sequence[TensorSpec]) -> bool:
        """Whether the tensors of a request are an image file, uint8 [number of bytes]."""
        return (
            self.images is not None
            and len(specs) == 1
            and specs[0].dtype == "uint8"
            and len(specs[0].shape) == 1
        )

    def decode(self, file: np.ndarray, variant: str = "") -> np.ndarray:
        """Decode an image file into the pixels of the model's input, or of a variant's own input.

        The file is a tensor uint8 [number of bytes].

        Raises InvalidImage.
        """
        own = self.variants[variant].preprocessing if variant else None
        model = self if own is None or own.is_stretched else own
        _, channels, height, width = model.input.shape
        return decode_image(file.data, channels, Frame(height, width, model.images or ImageSpec()))

    def fits_all_variants(self, specs: Sequence[TensorSpec]) -> bool:
        """Whether every variant takes these input tensors.

        Those with their own preprocessing need one image of the model's size.
        """
        if not any(info.preprocessing for info in self.variants.values()):
            return True
        _, channels, height, width = self.input.shape
        return specs[0].shape in (self.input.shape, (1, height, width, channels))

    @functools.cached_property
    def framing(self) -> tuple[int, Frame]:
        """The channels and the frame to which image files are decoded."""
        return self.input.shape[1], self.frame

    @functools.cached_property
    def frame(self) -> Frame:
        """The input size of a model for images, and the preprocessing that fits images to it."""
        height, width = self.input.shape[-2:]
        return Frame(height, width, self.images or ImageSpec())

    @functools.cached_property
    def is_detector(self) -> bool:
        """Whether it finds objects in images."""
        return bool(self.reading.boxes) and self.images is not None

    @functools.cached_property
    def is_segmenter(self) -> bool:
        """Whether it gives a class to each pixel of an image, or logits of at least two classes.

        A single channel is a mask, whose values matter.
        """
        if self.prediction_type != MAP or self.images is None or CLASS_MAP in self.output_names:
            return False
        if not self.variants[self.full_variant].outputs:  # it is still being built
            return False
        shape = self.map_output.shape
        if "int" in self.map_output.dtype:
            return len(shape) == 3 or (len(shape) == 4 and shape[1] == 1)
        return self.map_output.dtype.startswith("float") and len(shape) == 4 and min(shape[1:]) > 1

    @property
    def map_output(self) -> TensorSpec:
        """The output of the full model from which a class map is read, for a typical input."""
        return self.variants[self.full_variant].outputs[-1][self.reading.outputs[0]]

    @functools.cached_property
    def inputs(self) -> tuple[TensorSpec, ...]:
        """The tensors of a request, which all variants share."""
        return next(iter(self.variants.values())).cuts[0]

    @functools.cached_property
    def input(self) -> TensorSpec:
        """The first tensor of a request, which for most models is the only one."""
        return self.inputs[0]

    @property
    def input_types(self) -> tuple[TensorType, ...]:
        """`inputs` with their names."""
        return _name_tensors(self.input_names, self.inputs)

    @property
    def output_types(self) -> tuple[TensorType, ...]:
        """The outputs of the last exit, as a user's file declares them or as they were measured."""
        return self.own_outputs or _name_tensors(
            self.output_names, next(iter(self.variants.values())).outputs[-1]
        )

    def end(self, decision: Decision) -> int:
        """Number of stages before the decision's exit."""
        return self.exit_ends[decision.exit]

    def get_similarity(self, decision: Decision) -> float:
        """How well an image can be reconstructed from the tensors that leave the device.

        The result is the structural similarity (SSIM) of image and reconstruction. It is 0 if
        nothing leaves, and 1 for the input itself and for cuts that were not measured.
        """
        return look_up_similarity(
            self.variants[decision.variant].reconstruction_ssim, decision, self.end(decision)
        )

    def get_stage_range(self, decision: Decision, tier: Tier) -> tuple[int, int]:
        """Stages [start, stop) of a tier under the decision; start == stop for none."""
        p, q = decision.cuts
        bounds = (0, p, q, self.end(decision))
        index = TIERS.index(tier)
        return bounds[index], bounds[index + 1]

    def list_segments(
        self, tier: Tier | None = None, *, early_exit: bool = False
    ) -> list[tuple[int, int, int | None]]:
        """(start, stop, exit) of all segments that a tier may run; None: any tier.

        With early exits, segments also end and start at exits, and heads run alone. Every tier also
        has single stages, to time them.
        """
        ends = dict(enumerate(self.exit_ends))
        # `bodies` end at a cut, `last` end with the head of an exit, and `heads` have no stage.
        bodies: list[tuple[int, int, int | None]] = [
            (i, j, None) for j in range(1, self.num_stages) for i in range(j)
        ]
        last: list[tuple[int, int, int | None]] = [
            (i, end, exit) for exit, end in ends.items() for i in range(end)
        ]
        heads: list[tuple[int, int, int | None]] = [
            (end, end, exit) for exit, end in ends.items() if early_exit and end < self.num_stages
        ]

        # A tier pauses there to try an exit.
        exit_cuts = set(self.exit_ends) if early_exit else set()
        stages = self.list_stages()
        match tier:
            case "device":  # it starts at the input, or goes on after an exit
                return [
                    segment
                    for segment in bodies + last
                    if segment[0] in {0, *exit_cuts} or segment in stages
                ] + heads
            case "cloud":  # it passes nothing on, so it stops only at exits
                return (
                    [segment for segment in bodies if segment[1] in exit_cuts or segment in stages]
                    + last
                    + heads
                )
            case _:
                return bodies + last + heads

    def list_stages(self) -> list[tuple[int, int, int | None]]:
        """Each single stage as (start, stop, exit), with the exit that follows it, if any."""
        exits = {end: exit for exit, end in enumerate(self.exit_ends)}
        return [(stage, stage + 1, exits.get(stage + 1)) for stage in range(self.num_stages)]

    @property
    def whole_segment(self) -> tuple[int, int, int]:
        """(start, stop, exit) of the whole network."""
        return 0, self.num_stages, len(self.exit_ends) - 1

    def decide_whole(self, variant: str) -> Decision:
        """The decision for all stages of a variant, in the cloud."""
        return Decision(
            model=self.model, variant=variant, cuts=(0, 0), exit=len(self.exit_ends) - 1
        )

    def decide_on_device(self, variant: str, exit: int) -> Decision:
        """The decision for a variant and an exit on the device."""
        end = self.exit_ends[exit]
        return Decision(model=self.model, variant=variant, cuts=(end, end), exit=exit)

    def list_allowed_variants(self, allowance: Allowance, tier: Tier = "device") -> tuple[str, ...]:
        """The variants that a policy may ever choose for a tier.

        Only the device computes the first step of a cascade.
        """
        exact = self.decide_whole(self.full_variant)

        def is_allowed(name: str) -> bool:
            decisions = [self.decide_on_device(name, exit) for exit in range(len(self.exit_ends))]
            if tier == "device":
                decisions += [
                    replace(exact, first=(name, exit))
                    for exit, checks in enumerate(self.variants[name].checks)
                    if checks
                ]
            return any(allowance.allows(self, decision) for decision in decisions)

        return tuple(filter(is_allowed, self.variants))

    def any_batch(self, variant: str, start: int, stop: int, exit: int | None) -> bool:
        """Whether the segment supports any batch size."""
        file = self.variants[variant].segments.get(name_segment(start, stop, exit))
        return file is not None and file.any_batch

    def list_early_exits(self, decision: Decision, tier: Tier) -> tuple[int, ...]:
        """Exits before the decision's exit at which a request may stop on this tier."""
        if not decision.early_exit:
            return ()
        start, stop = self.get_stage_range(decision, tier)
        return tuple(
            exit for exit, end in enumerate(self.exit_ends[: decision.exit]) if start < end <= stop
        )

    def expected_s(self, decision: Decision, tier: Tier) -> float:
        """Reference seconds of the tier's stages.

        With early exits, the average over requests that may stop earlier.
        """
        start, stop = self.get_stage_range(decision, tier)
        if start == stop:
            return 0.0
        if not decision.early_exit:
            return self.sum_reference_s(
                decision.variant, start, stop, decision.exit if stop == self.end(decision) else None
            )

        info = self.variants[decision.variant]
        expected_s = 0.0
        position = 0
        staying = 1.0  # the share of the requests that have not left at an earlier exit
        for exit, end in enumerate(self.exit_ends[: decision.exit + 1]):
            # This tier's part of the stages between the previous exit, at `position`, and this one.
            reached_s = sum(info.stage_reference_s[max(position, start) : min(end, stop)])
            if start < end <= stop:
                reached_s += info.head_reference_s[exit]
            expected_s += staying * reached_s
            position = end
            staying -= info.exit_shares[exit]
        return expected_s

    def measure_scale(self, variant: str, cut: int, specs: Sequence[TensorSpec]) -> float:
        """The size of a request's tensors at a cut, relative to the typical size.

        The reference times were measured for the typical size.
        """
        typical = self.variants[variant].cuts[cut]
        if specs == typical or (cut == 0 and self.is_file(specs)):
            return 1.0
        return max(1, sum(math.prod(spec.shape) for spec in specs)) / max(
            1, sum(math.prod(spec.shape) for spec in typical)
        )

    def sum_reference_s(self, variant: str, start: int, stop: int, exit: int | None) -> float:
        """Reference seconds of a segment with its head."""
        info = self.variants[variant]
        return sum(info.stage_reference_s[start:stop]) + (
            info.head_reference_s[exit] if exit is not None else 0.0
        )

    @property
    def full_variant(self) -> str:
        """The variant that counts as the full model: fp32, or else the first."""
        if "fp32" in self.variants:
            return "fp32"
        return min(self.variants)

    @property
    def full_reference_s(self) -> float:
        """Reference seconds of all stages and the last head of the full model."""
        return self.sum_reference_s(self.full_variant, *self.whole_segment)


def _name_tensors(names: Sequence[str], specs: Sequence[TensorSpec]) -> tuple[TensorType, ...]:
    return tuple(
        TensorType(name=name, dtype=spec.dtype, shape=spec.shape)
        for name, spec in zip(names, specs, strict=True)
    )


def look_up_similarity(measured: Sequence[float], decision: Decision, end: int) -> float:
    """A decision's similarity, from the measurements of the decision's variant.

    `end`: number of stages before its exit.
    """
    cut = decision.cuts[0]
    if cut >= end:
        return 0.0
    if cut > 0 and measured:
        return max(MIN_SIMILARITY, measured[cut])
    return 1.0


def count_payload_bytes(specs: Iterable[TensorSpec]) -> int:
    """Total raw size of tensors."""
    return sum(map(count_raw_bytes, specs))


def name_segment(start: int, stop: int, exit: int | None = None) -> str:
    """Name of a segment: "2-5", or "2-5x1" with the head of exit 1."""
    if exit is None:
        return f"{start}-{stop}"
    return f"{start}-{stop}x{exit}"


def store_similarities(directory: Path, similarities: dict[str, tuple[float, ...]]) -> None:
    """Write `reconstruction_ssim` of some variants into a model's manifest.

    Devices use it to limit what leaves them.
    """
    manifest = load_manifest(directory)
    measured = {
        name: msgspec.structs.replace(manifest.variants[name], reconstruction_ssim=values)
        for name, values in similarities.items()
    }
    variants = manifest.variants | measured
    write_manifest(msgspec.structs.replace(manifest, variants=variants), directory)


def write_manifest(manifest: Manifest, directory: Path) -> None:
    """Write a model directory's manifest atomically."""
    write_json(directory / MANIFEST_NAME, manifest)


def load_manifest(directory: Path) -> Manifest:
    """Read the manifest in a model folder. Raises UnknownModel if it is missing or corrupt."""
    path = directory / MANIFEST_NAME
    try:
        return parse_manifest(path.read_bytes(), str(path))
    except OSError as exc:
        raise UnknownModel(
            f"no model in {directory}: cannot read {MANIFEST_NAME} ({exc.strerror})"
        ) from exc


class _Format(msgspec.Struct):
    """The field that manifests of all formats have."""

    format: int = 1


def parse_manifest(data: bytes, origin: str) -> Manifest:
    """Decode a manifest. `origin` names it in errors.

    Raises UnknownModel if it is corrupt, has another format, or has an unknown field that may
    change the predictions.
    """
    try:
        found = msgspec.json.decode(data, type=_Format).format
        if found > FORMAT:
            raise UnknownModel(describe_newer_file(origin, f"format {found} against {FORMAT}"))
        if found < FORMAT:
            raise UnknownModel(
                f"{origin} has format {found}, but this drlctl reads format {FORMAT}; add the model"
                " again with `drlctl models add`"
            )
        manifest = msgspec.json.decode(data, type=Manifest)
        unknown = find_unknown_fields(
            manifest, msgspec.json.decode(data), NOT_IN_VERSION | {"version"}
        )
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise UnknownModel(
            describe_newer_file(origin, str(exc))
            if has_unknown_name(exc)
            else f"{origin} is not a model manifest: {exc}"
        ) from exc

    if unknown:
        raise UnknownModel(describe_newer_file(origin, f"it has the field {unknown[0]}"))
    return manifest


def resolve_path(directory: Path, file: StoredFile) -> Path:
    """The path of a file in a model folder.

    Raises UnknownModel if it is outside that folder, because manifests may come from elsewhere.
    """
    path = resolve_below(directory, file.path)
    if path is None:
        raise UnknownModel(
            f"the manifest in {directory} names the file {file.path!r}, which is not in that"
            " folder; do not use this model"
        )
    return path


def read_stored(directory: Path, file: StoredFile) -> bytes:
    """The verified content of a file in a model folder.

    Raises UnknownModel if it is missing or does not match its hash.
    """
    path = resolve_path(directory, file)
    try:
        data = path.read_bytes()
    except OSError as exc:
        raise UnknownModel(f"cannot read the model file {path}: {exc.strerror}") from exc

    digest = hashlib.sha256(data).hexdigest()
    if digest != file.sha256:
        raise UnknownModel(
            f"model file {path} is corrupt: expected sha256 {file.sha256[:12]}, got {digest[:12]};"
            " remove its folder to rebuild the model"
        )
    return data


def store(directory: Path, path: str, data: bytes) -> StoredFile:
    """Write a file into a model folder."""
    target = directory / path
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(data)
    return StoredFile(path=path, sha256=hashlib.sha256(data).hexdigest(), num_bytes=len(data))
