"""List and show models, and find the cuts of a network: for `drlctl models`."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from drlctl.runtime.artifacts.examples import draw_examples
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.errors import InvalidModel, InvalidPredictor, UnknownModel
from drlctl.runtime.extras import require
from drlctl.runtime.factory import import_from_here
from drlctl.runtime.inference.difficulty import DifficultyCard
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.build import find_model
from drlctl.runtime.models.difficulty import read_difficulty
from drlctl.runtime.models.registry import find_spec, known_spec, names
from drlctl.runtime.models.spec.variant_names import AddOptions
from drlctl.runtime.models.spec.zoo import ModelSpec

if TYPE_CHECKING:
    import onnx

    from drlctl.runtime.models.graph.cut_points import Candidate


log = logging.getLogger(__name__)


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """One model, with its manifest if it is built."""

    name: str
    variants: tuple[str, ...]
    spec: ModelSpec | None
    """None for a model that was added as a folder."""
    version: str | None = None
    """This and the next two are None if it is not built yet."""
    directory: str | None = None
    manifest: Manifest | None = None
    difficulty: DifficultyCard | None = None
    """How well errors are predicted from the input; None until `drlctl profile` has fitted that."""


class Cut(msgspec.Struct, frozen=True, kw_only=True):
    """A place where a network can be cut."""

    position: int
    """Number of backbone operations before it."""
    tensors: tuple[str, ...]
    specs: tuple[TensorSpec, ...]
    num_bytes: int
    flops: int
    flops_fraction: float
    """Share of the FLOPs between the first and the last cut that are before it."""
    exits: tuple[int, ...]
    """Exits whose heads begin at this cut."""
    stages: int | None
    """Number of stages before it, if it was chosen."""


class Split(msgspec.Struct, frozen=True, kw_only=True):
    """The cuts of a network."""

    target: str
    input: TensorSpec
    num_parameters: int
    exit_ends: tuple[int, ...]
    cuts: tuple[Cut, ...]
    """Every possible cut, from the input to the last exit's head."""


def list_models() -> list[Entry]:
    """All models of the zoo by name, then the user's own.  A damaged one is left out with a warning."""
    entries = []
    for name in names():
        try:
            entries.append(show_model(name))
        except UnknownModel as exc:
            log.warning("%s is left out: %s", name, exc)
    return entries


def show_model(name: str) -> Entry:
    """One model.  Raises UnknownModel with the names of all models."""
    directory = find_model(name)
    if directory is None:
        spec = find_spec(name)
        return Entry(name=name, variants=spec.variants, spec=spec)
    manifest = load_manifest(directory)
    return Entry(
        name=name,
        variants=tuple(manifest.variants),
        spec=known_spec(name),
        version=manifest.version,
        directory=str(directory),
        manifest=manifest,
        difficulty=_difficulty(directory),
    )


def _difficulty(directory: Path) -> DifficultyCard | None:
    """The card of the error predictor; None for a predictor of other weights or another version, which is fitted again when needed."""
    try:
        return read_difficulty(directory).card
    except InvalidPredictor:
        return None


def split_network(target: str, shape: str, dtype: str, max_stages: int | None = None) -> Split:
    """Export an untrained network as for building, and find its cuts.

    `target`: a model, an ONNX file, or `package.module:factory`, also in the current folder.  `shape`: "1x3x64x64", or
    "1x16,mask=1x16:int64" for several inputs.  `max_stages`: default, those of the model.
    Raises InvalidModel for a factory that makes no network, or none that can be built; MissingExtra without torch.
    """
    require("train")
    from drlctl.runtime.models.graph.partition import find_stages, stage_at

    import_from_here()
    spec = _spec_to_split(target, shape, dtype)
    inputs = draw_examples(spec.input, 1, np.random.default_rng(spec.fit.seed), tuple(spec.further_inputs.values())).inputs(0)
    if spec.is_untouched:
        inputs = list(OwnInputs(spec.own_inputs, spec.pictures, tuple(spec.inputs.values())).convert(inputs))
    model, num_parameters = _export(spec, inputs)
    candidates, chosen = find_stages(model, spec.cuts, max_stages or max(spec.max_stages, len(model.graph.output)), inputs)
    ends = stage_at(model, chosen).exit_ends
    stages = {cut.position: number for number, cut in enumerate(chosen)}
    return Split(
        target=target,
        input=spec.input,
        num_parameters=num_parameters,
        exit_ends=ends,
        cuts=tuple(_cut(candidate, candidates[-1].flops, stages.get(candidate.position), ends) for candidate in candidates),
    )


def _spec_to_split(target: str, shape: str, dtype: str) -> ModelSpec:
    """The specification of a model without its data, or one for a factory or an ONNX file."""
    if ":" in target:
        first, further = parse_inputs(shape, dtype)
        return ModelSpec(name="network", factory=target, input=first, further_inputs=further, variants=("fp32",))
    if Path(target).is_file():
        from drlctl.runtime.models.added.spec import add_spec

        given, further = parse_inputs(shape, dtype) if shape else (None, {})
        return add_spec(target, AddOptions(name="network", shape=given.shape if given else (), further_inputs=further))
    known = find_spec(target)
    own = to_spec(shape, dtype) if shape else known.input
    return msgspec.structs.replace(known, input=own, dataset="", variants=("fp32",), flops_shares={})


def _export(spec: ModelSpec, inputs: Sequence[np.ndarray]) -> tuple[onnx.ModelProto, int]:
    """The graph of an untrained network or of an ONNX file, and its number of parameters."""
    import torch

    from drlctl.runtime.models.building.builder import prepared
    from drlctl.runtime.models.graph.onnx_file import graph_size, read_graph, without_maps
    from drlctl.runtime.models.learn.export import export_graph
    from drlctl.runtime.models.learn.network_variants import make_untrained

    if spec.graph:
        model, _ = prepared(spec, without_maps(read_graph(Path(spec.graph))), inputs)
        return model, graph_size(model)[0]
    form = make_untrained(spec, 0, inputs)
    model = export_graph(form.network, [torch.tensor(each) for each in inputs], tuple(spec.inputs))
    return prepared(spec, model, inputs)[0] if spec.is_untouched else model, form.num_parameters


def parse_inputs(text: str, dtype: str) -> tuple[TensorSpec, dict[str, TensorSpec]]:
    """Read the first input, and the others by name, from a text like "1x16,mask=1x16:int64".  `dtype`: type of the first one.

    Raises InvalidModel for another text.
    """
    first, *others = text.split(",")
    if not first:
        raise InvalidModel("the shape of the input is missing; give it, batch first, like --input 1x3x64x64")
    further = {}
    for other in others:
        name, _, about = other.strip().partition("=")
        shape, _, kind = about.partition(":")
        if not name or not about:
            raise InvalidModel(f"a further input must be like mask=1x16:int64, with the name of an input of the network; got {other!r}")
        further[name] = to_spec(shape, kind or "float32")
    return to_spec(first, dtype), further


def to_spec(shape: str, dtype: str) -> TensorSpec:
    """Read a shape like "1x3x64x64".  Raises InvalidModel for another text, and for a type that cannot be sent."""
    if not re.fullmatch(r"[1-9]\d*(x[1-9]\d*)*", shape):
        raise InvalidModel(f"a shape is whole numbers joined by x, batch first, like 1x3x64x64; got {shape!r}")
    try:
        return msgspec.convert({"shape": [int(extent) for extent in shape.split("x")], "dtype": dtype}, TensorSpec)
    except msgspec.ValidationError as exc:
        raise InvalidModel(f"an input of {dtype} [{shape}] cannot be sent: {exc}") from exc


def _cut(candidate: Candidate, total_flops: int, stages: int | None, exit_ends: tuple[int, ...]) -> Cut:
    return Cut(
        position=candidate.position,
        tensors=candidate.tensors,
        specs=candidate.specs,
        num_bytes=candidate.num_bytes,
        flops=candidate.flops,
        flops_fraction=candidate.flops / max(1, total_flops),
        exits=tuple(exit for exit, end in enumerate(exit_ends) if end == stages),
        stages=stages,
    )
