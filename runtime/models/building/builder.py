"""Build a model directory: train, export, split, quantise, compare with the untouched model, and measure.  Needs the `train` extra."""

from __future__ import annotations

import platform
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import onnx
import torch
from msgspec.structs import asdict, replace

from drlctl.runtime.artifacts.examples import SPLITS, Examples
from drlctl.runtime.artifacts.manifest import Manifest, PictureInput
from drlctl.runtime.artifacts.reading import CLASS, LABELS, TENSORS
from drlctl.runtime.errors import DrlctlError, InvalidDataset, InvalidModel
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.inference.quality import kind_of, stack_summaries
from drlctl.runtime.models.building.checked_variants import EXACT, CheckedVariants, with_variants
from drlctl.runtime.models.building.comparison import HALF_TOLERANCE, TOLERANCE, Case, Tensors, difference_of
from drlctl.runtime.models.building.doubts import doubts
from drlctl.runtime.models.building.measure import measure, write_manifest
from drlctl.runtime.models.graph import onnx_file
from drlctl.runtime.models.graph.backbone import mark_as_one_answer
from drlctl.runtime.models.graph.masks import RANDOM
from drlctl.runtime.models.graph.match_stages import stage_like
from drlctl.runtime.models.graph.partition import stage
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.graph.untouched import Untouched, in_onnx_runtime, in_pytorch
from drlctl.runtime.models.learn.export import export_graph
from drlctl.runtime.models.learn.graph_exits import add_graph_exits, choose_features
from drlctl.runtime.models.learn.network_variants import DENSE, Form, check_forms, make_forms, make_untrained
from drlctl.runtime.models.learn.train import one_thread
from drlctl.runtime.models.learn.trained_network import examples_of
from drlctl.runtime.models.networks.factories import find_factory
from drlctl.runtime.models.quantise.graph_variants import VARIANTS, calibration_inputs
from drlctl.runtime.models.spec.fingerprints import hash_factory
from drlctl.runtime.models.spec.variant_names import parse_variant
from drlctl.runtime.pictures import PictureSpec, is_picture
from drlctl.runtime.progress import Progress

if TYPE_CHECKING:
    from drlctl.runtime.models.spec.zoo import ModelSpec


NUM_TRIAL_IMAGES = 4
"""Number of pictures for the trial quantisation before the training."""
NUM_COMPARED = 4
"""Number of examples that are compared with the untouched model at every cut."""
MAX_DOUBLED_BYTES = 8 << 20
"""Limit for a further example, whose variable axes have twice the length."""

_FIT_SHARE = 0.8
"""Training's share of the whole build, for the progress report."""


class Exported(NamedTuple):
    """The graph of a network, with its size."""

    model: onnx.ModelProto
    num_parameters: int
    flops: int


class _Original(NamedTuple):
    """A model before it is cut."""

    forms: dict[str, Exported]
    untouched: Untouched
    convert: Callable[[Tensors], Tensors]
    """The tensors of a request -> the inputs of its graphs, and of the untouched model."""

    def answer(self, inputs: Tensors) -> list[np.ndarray]:
        """The untouched model's outputs for the tensors of a request."""
        return list(self.untouched(self.convert(inputs)).values())


def build(spec: ModelSpec, directory: Path, trained: Path, progress: Progress) -> None:
    """Write the model into an empty directory.  It is incomplete until this function returns.

    `trained`: file of the trained weights; see `trained_network`.
    A user's network is offloaded as a whole if it cannot be cut, and lacks the variants that fail.  The manifest's notes say why.
    Raises InvalidModel for a network that cannot be exported, or whose export answers differently.  For one that is trained here, it
    is also raised if cuts or variants are impossible, before all photographs are read and the training begins.
    """
    _check_code(spec)
    if spec.is_trained_here:
        _try_export(spec)
    progress("reading the data", 0.0)
    classes, splits = examples_of(spec)
    share = _FIT_SHARE if spec.is_trained_here else 0.0

    def report(phase: str, done: float) -> None:
        progress(phase, share + (1 - share) * done)

    with one_thread():
        original = _original(spec, len(classes), splits["train"], trained, lambda phase, done: progress(phase, done * share))
        manifest = _describe(spec, original, classes, splits)
        manifest = _write_variants(spec, original, manifest, splits, directory, report)
        if spec.dataset and spec.own_inputs:
            report("answering with the untouched model", 0.5)
            manifest, splits = _with_answers(spec, original, manifest, splits)
    write_manifest(manifest, directory)
    report("measuring", 0.6)
    measure(directory, {name: splits[name] for name in SPLITS})
    progress("done", 1.0)


def _original(spec: ModelSpec, num_classes: int, train: Examples, trained: Path, progress: Progress) -> _Original:
    """The graph of every form, from the specification's ONNX file or from its networks, and the untouched model."""
    convert = OwnInputs(spec.own_inputs, spec.pictures, tuple(spec.inputs.values())).convert if spec.is_untouched else list
    if spec.graph and not spec.own_inputs:
        raise InvalidModel(f"an earlier drlctl added {spec.name}, so it cannot be changed; add it again with `drlctl models add`")
    if spec.graph:
        model = onnx_file.read_graph(Path(spec.graph))
        return _Original({DENSE: Exported(onnx_file.without_maps(model), *onnx_file.graph_size(model))}, in_onnx_runtime(model), convert)
    inputs = convert(train.inputs(0))
    if spec.is_trained_here:
        forms = make_forms(spec, num_classes, train, trained, progress)
    else:
        forms = {DENSE: make_untrained(spec, num_classes, inputs)}
    progress("exporting", 1.0)

    def export(form: Form) -> Exported:
        model = export_graph(form.network, [torch.tensor(each) for each in inputs], tuple(spec.inputs), keeps_names=not spec.is_untouched)
        if spec.num_exits and len(model.graph.output) == 1:  # torch.fx could not trace the network
            model = add_graph_exits(model, train, spec.num_exits, num_classes)
        return Exported(model, form.num_parameters, form.flops)

    return _Original({name: export(form) for name, form in forms.items()}, in_pytorch(forms[DENSE].network), convert)


def _describe(spec: ModelSpec, original: _Original, classes: tuple[str, ...], splits: Mapping[str, Examples]) -> Manifest:
    """The model's manifest without its variants and stages.  Raises InvalidModel and InvalidDataset if the classes do not fit."""
    outputs = original.answer(splits["train"].inputs(0))
    scores = outputs[spec.reading.outputs[0]]
    answer = spec.answer or (CLASS if scores.size > 1 and all(each.shape == (1, scores.size) for each in outputs) else TENSORS)
    if spec.own_inputs and answer in (CLASS, LABELS):
        classes = classes or spec.classes or tuple(map(str, range(scores.size)))
        _check_classes(spec, classes, scores.size, splits)
    takes_pictures = spec.pictures is not None or (not spec.own_inputs and is_picture(spec.input.shape, spec.input.dtype))
    return Manifest(
        model=spec.name,
        classes=classes or spec.classes,
        answer=answer,
        reading=spec.reading,
        num_stages=0,
        exit_ends=(),
        input_names=tuple(spec.inputs),
        sampling_rate_hz=spec.sampling_rate_hz,
        standardises_sounds=spec.standardises_sounds,
        pictures=PictureInput(**asdict(spec.pictures or PictureSpec())) if takes_pictures else None,
        own_inputs=spec.own_inputs if spec.is_untouched else (),
        own_outputs=spec.own_outputs if spec.is_untouched else (),
        origins=spec.origins,
        warnings=spec.warnings,
        variants={},
        dataset=spec.dataset,
        built_on=f"{platform.node()} ({platform.machine()})",
    )


def _check_classes(spec: ModelSpec, classes: Sequence[str], num_outputs: int, splits: Mapping[str, Examples]) -> None:
    if len(classes) != num_outputs:
        raise InvalidModel(
            f"the network has {num_outputs} outputs, but {spec.dataset} has {len(classes)} classes; use the data without labels"
            " (--unlabelled), or train a new last layer with `drlctl models build`"
        )
    highest = max(int(part.labels.max()) for part in splits.values())
    if highest >= num_outputs:
        raise InvalidDataset(f"{spec.dataset} has the label {highest}, but the network has {num_outputs} outputs, 0 to {num_outputs - 1}")


def _write_variants(
    spec: ModelSpec, original: _Original, manifest: Manifest, splits: Mapping[str, Examples], directory: Path, progress: Progress
) -> Manifest:
    """Write and check the variants, and return the manifest with them."""
    dense = original.forms[DENSE]
    example = splits["train"].inputs(0)
    cases = _cases(spec, original, splits[SPLITS[0]])
    tolerance = HALF_TOLERANCE if onnx_file.precision(dense.model) == "float16" else TOLERANCE
    variants = CheckedVariants(manifest, directory, tuple(spec.inputs.values()), cases, tolerance)
    if not cases and not spec.graph and RANDOM.isdisjoint(node.op_type for node in dense.model.graph.node):
        raise InvalidModel(
            f"{spec.factory} answers one input differently each time, but its export keeps no state; make the state an input"
        )
    names = tuple(own.name for own in spec.own_outputs)
    progress("cutting, and comparing with the untouched model", 0.0)
    try:
        if not cases:
            raise InvalidModel("it draws random numbers, so its answers cannot be compared")
        graph = variants.add_exact(stage_as_specified(spec, dense.model, original.convert(example)))
    except Exception as exc:  # the exceptions of onnx and ONNX Runtime have no common base
        if not spec.is_untouched or spec.has_exits:
            raise
        variants.add_whole(dense.model, original.answer(example), _reason(exc))
        kept = [EXACT]
    else:
        names = names if len(names) == len(graph.exit_outputs[-1]) else graph.exit_outputs[-1]
        dense = Exported(graph.model, *onnx_file.graph_size(graph.model)) if spec.graph else dense
        for number, name in enumerate(name for name in spec.variants if name != EXACT):
            progress(f"making and comparing {name}", 0.5 * (1 + number) / (1 + len(spec.variants)))
            _add_variant(spec, variants, name, partial(_convert, original, graph, name, splits["train"]))
        kept = [name for name in spec.variants if name in variants.written] or [EXACT]
    if EXACT not in kept:
        variants.remove(EXACT)
    sizes = original.forms | {DENSE: dense}
    written = {}
    for name in kept:
        form = sizes[parse_variant(name).form]
        written[name] = variants.written[name]._replace(
            info=replace(variants.written[name].info, num_parameters=form.num_parameters, flops=form.flops)
        )
    notes = (*variants.notes, *(spec.notes if variants.is_cut else ()))
    if spec.own_inputs and not spec.is_untouched:
        notes += ("it takes pictures, but not its module's own tensors, because drlctl has trained the module or a form of it",)
    return replace(with_variants(manifest, written), output_names=names, notes=notes)


def _add_variant(spec: ModelSpec, variants: CheckedVariants, name: str, make: Callable[[], StagedGraph]) -> None:
    try:
        variants.add_lossy(name, make)
    except Exception as exc:  # the exceptions of onnx, ONNX Runtime and its quantiser have no common base
        if not spec.is_untouched:
            raise
        variants.remove(name)
        variants.notes.append(f"no {name} variant, because {_reason(exc)}")


def _convert(original: _Original, graph: StagedGraph, name: str, train: Examples) -> StagedGraph:
    """The graph of a variant, with the cuts of `graph`."""
    parts = parse_variant(name)
    staged = graph if parts.form == DENSE else stage_like(original.forms[parts.form].model, graph)
    return VARIANTS[parts.graph](staged, [original.convert(inputs) for inputs in calibration_inputs(train)])


def _reason(exc: Exception) -> str:
    """What went wrong, without the advice after it."""
    return str(exc).partition("; ")[0] if isinstance(exc, DrlctlError) else f"its graph cannot be rewritten ({str(exc).strip()[:200]})"


def _cases(spec: ModelSpec, original: _Original, examples: Examples) -> list[Case]:
    """Requests with the untouched model's answers; none if it answers the same request differently."""
    requests = [examples.inputs(index) for index in range(min(NUM_COMPARED, len(examples.labels)))]
    answers = [original.answer(inputs) for inputs in requests]
    if difference_of(original.answer(requests[0]), answers[0]).relative > TOLERANCE:
        return []
    cases = [Case(inputs, outputs) for inputs, outputs in zip(requests, answers, strict=True)]
    return [*cases, *_with_other_shapes(spec, original, requests[0])] if spec.is_untouched else cases


def _with_other_shapes(spec: ModelSpec, original: _Original, request: Tensors) -> list[Case]:
    """A case whose variable axes have twice the length, if there are some and the untouched model takes it."""
    inputs = request if spec.pictures is None else original.convert(request)
    doubled = []
    for own, tensor in zip(spec.own_inputs, inputs, strict=True):
        repeats = [1 if extent is not None else 2 for extent in own.shape or ()]
        doubled.append(np.tile(tensor, repeats + [1] * (tensor.ndim - len(repeats))))
    if not sum(tensor.nbytes for tensor in inputs) < sum(tensor.nbytes for tensor in doubled) <= MAX_DOUBLED_BYTES:
        return []
    try:
        return [Case(doubled, original.answer(doubled))]
    except InvalidModel:
        return []  # many files declare lengths as variable that are not


def _with_answers(
    spec: ModelSpec, original: _Original, manifest: Manifest, splits: dict[str, Examples]
) -> tuple[Manifest, dict[str, Examples]]:
    """The manifest with warnings about the untouched model's answers, and the examples, which get these as labels if they have none."""
    kind, splits = kind_of(manifest), dict(splits)

    def answer(examples: Examples, index: int) -> tuple[np.ndarray, np.ndarray | None]:
        outputs = original.answer(examples.inputs(index))[-1 if len(manifest.exit_ends) > 1 else 0 :]
        return kind.summarise(outputs), outputs[manifest.reading.outputs[0]].reshape(-1) if manifest.answer == CLASS else None

    scores = []
    for part in SPLITS if spec.labels == "network" else SPLITS[-1:]:
        summaries, scores = zip(*map_in_threads(partial(answer, splits[part]), range(len(splits[part].labels))), strict=True)
        if spec.labels == "network":
            splits[part] = replace(splits[part], labels=stack_summaries(summaries))
    if manifest.answer != CLASS:
        return manifest, splits
    found = doubts(manifest, np.stack(scores), splits[SPLITS[-1]].labels if spec.has_labels else None)
    return replace(manifest, warnings=(*manifest.warnings, *found)), splits


def stage_as_specified(spec: ModelSpec, model: onnx.ModelProto, inputs: Sequence[np.ndarray]) -> StagedGraph:
    """The network's graph with the specification's cuts.  Raises InvalidModel like `stage`, and the errors of ONNX Runtime."""
    declared: list[onnx.ValueInfoProto] = []
    if spec.is_untouched:
        model, declared = prepared(spec, model, inputs)
    num_exits = len(model.graph.output) if spec.has_exits or not spec.is_untouched else 1
    graph = stage(model, after=spec.cuts, max_stages=max(spec.max_stages, num_exits), examples=inputs, declared=declared)
    if (spec.has_exits or spec.is_trained_here) and any(len(outputs) > 1 for outputs in graph.exit_outputs):
        raise InvalidModel(f"{spec.factory or 'the graph'} must return the logits of its exits shallowest first, from different depths")
    return graph


def prepared(spec: ModelSpec, model: onnx.ModelProto, inputs: Sequence[np.ndarray]) -> tuple[onnx.ModelProto, list[onnx.ValueInfoProto]]:
    """A user's graph with the shapes of these inputs, and its inputs as it declares them.  Errors as for `stage_as_specified`."""
    if any(own.dtype == "text" for own in (*spec.own_inputs, *spec.own_outputs)):
        raise InvalidModel("it takes or returns texts")
    simple = onnx_file.simplified(model) if spec.graph else model
    shaped = onnx_file.with_shapes(simple, inputs)
    del shaped.graph.metadata_props[:]
    if not spec.has_exits:
        mark_as_one_answer(shaped.graph)
    return shaped, list(simple.graph.input)


def _try_export(spec: ModelSpec) -> None:
    """Run the steps after the training on the untrained network and a few examples, so that errors come first."""
    classes, splits = examples_of(spec, NUM_TRIAL_IMAGES)
    train = splits["train"]
    inputs = train.inputs(0)
    example = torch.from_numpy(inputs[0])
    with one_thread():
        network = make_untrained(spec, len(classes), inputs).network
        check_forms(spec, network, example)
        model = export_graph(network, example)
    if spec.num_exits and len(model.graph.output) == 1:
        choose_features(model, inputs, spec.num_exits)
    graph = stage_as_specified(spec, model, inputs)
    for kind in sorted({parse_variant(name).graph for name in spec.variants}):
        staged = VARIANTS[kind](graph, calibration_inputs(train, NUM_TRIAL_IMAGES))
        for segment in staged.segments():
            staged.extract(*segment)


def _check_code(spec: ModelSpec) -> None:
    """Raise InvalidModel if the factory's code has changed since the specification was made."""
    if not spec.code_sha256:
        return
    find_factory(spec.factory)
    if hash_factory(spec.factory) != spec.code_sha256:
        raise InvalidModel(
            f"the code of {spec.factory} has changed since {spec.name!r} was built; build or add it again with `drlctl models`"
        )
