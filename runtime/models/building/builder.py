"""Writes a model's folder.

It cuts the model's graphs, quantises them, compares them with the untouched model, and measures
them.

The untouched model is the network before any cut or conversion, and its predictions are the
reference. from_onnx.py and from_torch.py make the graphs, and call `write_model`. Only
from_torch.py needs torch. The steps are:
    1. Cut the graph, and write it as the exact variant. Cuts that change a prediction are dropped
       (checked_variants.py).
    2. Add early exits, if the user asked for them or if they save enough work (fitted_exits.py).
    3. Write the lossy variants, each with its own exits: int8, lower resolutions, and other models.
       A classifier's resolutions and its student get fitted heads (fitted_heads.py).
    4. Measure times, accuracies, and the agreement with the full model (measure.py).
    5. Drop the resolutions that are blind, or that other variants replace (ladder.py).

These properties of the specification tell the kinds of models apart:
    own_inputs        set for a trained network that a user has added
    is_untouched      it is such a network, and drlctl does not train it further, so nodes run it as
                      it is
    graph             set if the network came as an ONNX file, and not from a PyTorch factory
    has_exits         the user's network came with exits, which are its outputs
    num_exits         the user asks drlctl to add so many exits
    is_trained_here   building the model includes a training
    is_shipped        both the network and its data come with drlctl

The examples have three splits. `train` calibrates the lossy variants and fits exits and heads,
`validation` calibrates exits and cascades, and `test` calibrates nothing.
"""

from __future__ import annotations

import platform
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import onnx
from msgspec.structs import asdict, replace

from drlctl.runtime.artifacts.examples import SPLITS, Examples
from drlctl.runtime.artifacts.manifest import ImageInput, Manifest, VariantInput, write_manifest
from drlctl.runtime.artifacts.reading import CLASS, LABELS, TENSORS
from drlctl.runtime.errors import DrlctlError, InvalidDataset, InvalidModel
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.inference.deviation import TOLERANCE, Tensors, measure_deviation
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.media.images import ImageSpec, is_image
from drlctl.runtime.models.building.adapted_variants import lower_resolution
from drlctl.runtime.models.building.blindness import check_not_blind
from drlctl.runtime.models.building.checked_variants import EXACT, CheckedVariants, attach_variants
from drlctl.runtime.models.building.comparison import HALF_TOLERANCE, Case
from drlctl.runtime.models.building.fitted_exits import MAX_FITTED, ExitFitter
from drlctl.runtime.models.building.fitted_heads import HeadFitter
from drlctl.runtime.models.building.ladder import find_useless_rungs
from drlctl.runtime.models.building.measure import measure
from drlctl.runtime.models.datasets import name_publicly
from drlctl.runtime.models.datasets.near_copies import describe_repetition, select_unmeasured
from drlctl.runtime.models.datasets.sample import SIZES, examples_of
from drlctl.runtime.models.graph import onnx_file
from drlctl.runtime.models.graph.backbone import mark_as_one_prediction
from drlctl.runtime.models.graph.cut_points import spread
from drlctl.runtime.models.graph.masks import RANDOM
from drlctl.runtime.models.graph.match_stages import stage_like
from drlctl.runtime.models.graph.partition import find_stages, stage_at
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.graph.untouched import Untouched
from drlctl.runtime.models.quantise.graph_variants import VARIANTS, take_calibration_inputs
from drlctl.runtime.models.spec.variant_names import DENSE, STUDENT, parse_variant

if TYPE_CHECKING:
    from drlctl.runtime.models.spec.zoo import ModelSpec, OtherModel


NUM_COMPARED = 4
"""Number of examples that are compared with the untouched model at every cut."""
MAX_DOUBLED_BYTES = 8 << 20
"""Limit for a further example, whose variable axes have twice the length."""
EXIT_SIZES = {"train": MAX_FITTED, "validation": 500, "test": 3000}
"""The proportions in which the examples fit exits, calibrate them, and test lossy choices."""
MIN_FOR_EXITS = 450
"""With fewer examples, no early exits are added unless the user asks for them."""


class Exported(NamedTuple):
    """The graph of a network, with its size."""

    model: onnx.ModelProto
    num_parameters: int
    flops: int


class Original(NamedTuple):
    """A model before it is cut."""

    forms: dict[str, Exported]
    """The graph of each form of the network, such as "dense" or "pruned".

    See runtime/models/spec/variant_names.py.
    """
    untouched: Untouched
    convert: Callable[[Tensors], Tensors]
    """Converts a request's tensors to the inputs of the graphs and of the untouched model."""

    def answer(self, inputs: Tensors) -> list[np.ndarray]:
        """The untouched model's outputs for the tensors of a request."""
        return list(self.untouched(self.convert(inputs)).values())


class FittedExits(NamedTuple):
    """The exits that are fitted to each variant of a model."""

    fitter: ExitFitter
    cuts: Sequence[int]


def write_model(
    spec: ModelSpec,
    original: Original,
    classes: tuple[str, ...],
    splits: dict[str, Examples],
    directory: Path,
    *,
    progress: Progress,
) -> None:
    """Write the model into an empty directory. It is incomplete until this function returns.

    A user's network is offloaded as a whole if it cannot be cut, and lacks the variants that fail.
    The manifest's notes say why.
    Raises InvalidModel if a graph answers differently from the untouched model, and for other
    networks if cuts or variants fail. Raises InvalidConfig for a blind model.
    """
    manifest = _describe(spec, original, classes, splits)
    _check_sight(spec, original, manifest, splits)

    progress("cutting, and comparing with the original model", 0.0)
    variants = _prepare_variants(spec, original, manifest, splits[SPLITS[0]], directory)
    graph = _add_exact(spec, original, variants, splits["train"].inputs(0))
    exits = heads = None
    if graph is not None:  # else the model is offloaded as a whole
        if exits := plan_ordered_exits(spec, graph, splits):
            variants.replace_exact(exits.fitter.add_exits(graph, exits.cuts), graph)
        elif (
            spec.is_untouched
            and spec.dataset is not None
            and manifest.prediction_type == CLASS
            and not spec.has_exits
        ):
            progress("fitting early exits", 0.1)
            if (found := _add_worthwhile_exit(spec, graph, variants)) is not None:
                exits, splits = found
                splits["test"] = splits["test"].select_rows(slice(SIZES["test"]))
        heads = _prepare_heads(spec, original, variants, graph, splits)
        train = splits["train"]
        _add_lossy(
            spec, original, variants, graph, exits, heads=heads, train=train, progress=progress
        )
    if spec.student is not None:
        progress("fitting a head to the student", 0.45)
        _add_student(spec.student, heads, variants)

    for name, other in spec.other_models.items():
        try:
            variants.add_other_model(name, other, splits["train"])
        except Exception as exc:  # the exceptions of onnx and ONNX Runtime have no common base
            raise InvalidModel(
                f"{name} cannot be a variant, because {_format_reason(exc)}; add it as a model of"
                " its own"
            ) from exc

    if manifest.prediction_type == CLASS and spec.dataset and not spec.is_shipped:
        variants.notes += describe_repetition(splits)
    write_manifest(_record_kept_variants(spec, original, manifest, variants, graph), directory)
    measured = measure(
        directory,
        {name: splits[name] for name in SPLITS},
        progress,
        has_fitted_exits=exits is not None,
        saves_stand_ins=spec.dataset is None and spec.example is not None,
    )
    write_manifest(_drop_useless_resolutions(spec, measured, variants), directory)
    progress("done", 1.0)


def plan_ordered_exits(
    spec: ModelSpec, graph: StagedGraph, splits: Mapping[str, Examples]
) -> FittedExits | None:
    """The exits that the user asked for, which divide the FLOPs evenly.

    The result is None if there are none, or they were trained with the network.
    Raises InvalidConfig and InvalidModel.
    """
    if not spec.num_exits or len(graph.exit_ends) > 1:
        return None
    fitter = ExitFitter(graph, spec.reading, make_converter(spec), select_unmeasured(splits))
    places = list(fitter.places)
    return FittedExits(
        fitter, [places[index] for index in spread(list(fitter.places.values()), spec.num_exits)]
    )


def _add_worthwhile_exit(
    spec: ModelSpec, graph: StagedGraph, variants: CheckedVariants
) -> tuple[FittedExits, dict[str, Examples]] | None:
    """Add an exit to the exact variant.

    Returns it, and the larger sample that was read; None if no exit is worthwhile.
    """
    _, splits = examples_of(spec, EXIT_SIZES)
    try:
        if sum(len(part.labels) for part in splits.values()) < MIN_FOR_EXITS:
            raise InvalidModel(f"they need at least {MIN_FOR_EXITS} examples")
        fitter = ExitFitter(graph, spec.reading, make_converter(spec), select_unmeasured(splits))
        cut, gain = fitter.find_paying_cut(splits["validation"])
        variants.replace_exact(fitter.add_exits(graph, [cut]), graph)
    # The exceptions of onnx and ONNX Runtime have no common base.
    except Exception as exc:  # noqa: BLE001
        variants.notes.append(f"no early exits, because {_format_reason(exc)}")
        return None

    variants.notes.append(f"an early exit was fitted to its own predictions: {gain}")
    return FittedExits(fitter, [cut]), splits


def _drop_useless_resolutions(
    spec: ModelSpec, manifest: Manifest, variants: CheckedVariants
) -> Manifest:
    """The manifest without the resolutions that may be blind, or that other variants replace.

    It has a note for each of these, and for each fitted head that stays.
    """
    evidence = manifest.evidence or {}
    rivals = {name: each for name, each in evidence.items() if name in manifest.variants}
    others = (*spec.other_models, STUDENT)
    resolutions = [name for name in rivals if name not in others and parse_variant(name).side]
    # A resolution of int8 is built from fp32 if int8 fails.
    sides = {parse_variant(name).side for name in spec.trial_variants}
    on_trial = [name for name in resolutions if parse_variant(name).side in sides]
    reasons = find_useless_rungs(rivals, resolutions, on_trial)
    for name in reasons:
        variants.remove(name)

    return replace(
        manifest,
        variants={name: info for name, info in manifest.variants.items() if name not in reasons},
        evidence=manifest.evidence
        and {
            name: each
            for name, each in evidence.items()
            if reasons.keys().isdisjoint(each.techniques)
        },
        notes=(
            *manifest.notes,
            *(f"{name} {note}" for name, note in variants.head_notes.items() if note),
            *(f"no {name} variant, because {reason}" for name, reason in reasons.items()),
        ),
    )


def make_converter(spec: ModelSpec) -> Callable[[Tensors], Tensors]:
    """Make the function that converts a request's tensors to the inputs of the model's graphs.

    The untouched model takes the same inputs.
    """
    if spec.is_untouched:
        return OwnInputs(spec).convert
    return list


def _describe(
    spec: ModelSpec, original: Original, classes: tuple[str, ...], splits: Mapping[str, Examples]
) -> Manifest:
    """The model's manifest without its variants and stages.

    Raises InvalidModel and InvalidDataset if the classes do not fit.
    """
    outputs = original.answer(splits["train"].inputs(0))
    scores = spec.reading.expand_scores(outputs[spec.reading.outputs[0]])
    prediction_type = _infer_prediction_type(spec, outputs, scores.size)
    if spec.own_inputs and prediction_type in (CLASS, LABELS):
        classes = classes or spec.classes or tuple(map(str, range(scores.size)))
        _check_classes(spec, classes, scores.size, splits)

    takes_images = spec.images is not None or (
        not spec.own_inputs and is_image(spec.input.shape, spec.input.dtype)
    )
    return Manifest(
        model=spec.name,
        classes=classes or spec.classes,
        prediction_type=prediction_type,
        reading=spec.reading,
        num_stages=0,
        exit_ends=(),
        input_names=tuple(spec.inputs),
        sampling_rate_hz=spec.sampling_rate_hz,
        standardises_sounds=spec.standardises_sounds,
        text=spec.text if spec.is_untouched else None,
        metadata=spec.metadata,
        images=ImageInput(**asdict(spec.images or ImageSpec())) if takes_images else None,
        own_inputs=spec.own_inputs if spec.is_untouched else (),
        own_outputs=spec.own_outputs if spec.is_untouched else (),
        source_hash=spec.source_hash if "fp32" in spec.variants else "",
        origins=spec.origins,
        warnings=spec.warnings,
        variants={},
        evidence=None if spec.is_shipped else {},
        dataset=name_publicly(spec.dataset or ""),
        is_unlabelled=spec.dataset is not None and not spec.has_labels,
        built_on=f"{platform.node()} ({platform.machine()})",
    )


def _infer_prediction_type(spec: ModelSpec, outputs: Tensors, num_scores: int) -> str:
    """The kind of the prediction.

    Unless the specification gives it, a network is a classifier if all its outputs are [1, C].
    """
    if spec.prediction_type:
        return spec.prediction_type
    if num_scores > 1 and all(each.shape == (1, num_scores) for each in outputs):
        return CLASS
    return TENSORS


def _check_classes(
    spec: ModelSpec, classes: Sequence[str], num_outputs: int, splits: Mapping[str, Examples]
) -> None:
    if len(classes) != num_outputs:
        raise InvalidModel(
            f"the network has {num_outputs} outputs, but {spec.dataset} has {len(classes)} classes;"
            " use the data without labels (--samples), or train a new last layer with `drlctl"
            " models build`"
        )

    highest = max(int(part.labels.max()) for part in splits.values())
    if highest >= num_outputs:
        raise InvalidDataset(
            f"{spec.dataset} has the label {highest}, but the network has {num_outputs} outputs, 0"
            f" to {num_outputs - 1}"
        )


def _check_sight(
    spec: ModelSpec, original: Original, manifest: Manifest, splits: dict[str, Examples]
) -> None:
    """Refuse a user's network that is blind. One that was trained here fits its preprocessing."""
    if spec.is_untouched and spec.takes_files and spec.dataset and not spec.fitted_classes:
        size = (spec.input.shape[-2], spec.input.shape[-1]) if spec.images else (0, 0)
        check_not_blind(manifest, original.answer, list(splits.values()), size)


def _prepare_variants(
    spec: ModelSpec, original: Original, manifest: Manifest, examples: Examples, directory: Path
) -> CheckedVariants:
    """An empty set of variants, with the cases that will check them.

    Raises InvalidModel for a network with a hidden state.
    """
    model = original.forms[DENSE].model
    cases = _make_cases(spec, original, examples)
    # No cases: one input gave two predictions. Without a random operator in the graph, the PyTorch
    # module must have a state.
    if (
        not cases
        and spec.graph is None
        and RANDOM.isdisjoint(node.op_type for node in model.graph.node)
    ):
        raise InvalidModel(
            f"{spec.factory} answers one input differently each time, but its export keeps no"
            " state; make the state an input"
        )

    tolerance = HALF_TOLERANCE if onnx_file.detect_precision(model) == "float16" else TOLERANCE
    return CheckedVariants(manifest, directory, tuple(spec.inputs.values()), cases, tolerance)


def _add_exact(
    spec: ModelSpec, original: Original, variants: CheckedVariants, example: Tensors
) -> StagedGraph | None:
    """Write the exact variant, and return its graph with the cuts.

    The result is None for a user's network that is written as a whole.
    """
    model = original.forms[DENSE].model
    try:
        if not variants.cases:
            raise InvalidModel("it draws random numbers, so its outputs cannot be compared")
        return variants.add_exact(stage_as_specified(spec, model, original.convert(example)))
    except Exception as exc:  # the exceptions of onnx and ONNX Runtime have no common base
        if not spec.is_untouched or spec.has_exits:
            raise
        variants.add_whole(model, original.answer(example), _format_reason(exc))
        return None


def _add_lossy(
    spec: ModelSpec,
    original: Original,
    variants: CheckedVariants,
    graph: StagedGraph,
    exits: FittedExits | None,
    *,
    heads: HeadFitter | None,
    train: Examples,
    progress: Progress,
) -> None:
    """Write the other variants, with the cuts of `graph`."""
    # Without fitted exits.
    graphs: dict[str, tuple[StagedGraph, VariantInput | None]] = {EXACT: (graph, None)}

    def add_exits(name: str) -> StagedGraph:
        plain, preprocessing = graphs[name]
        return plain if exits is None else exits.fitter.add_exits(plain, exits.cuts, preprocessing)

    def add_resolution(name: str, base: str, side: int) -> None:
        manifest = attach_variants(variants.manifest, variants.written)
        smaller, preprocessing = lower_resolution(graphs[base][0], manifest, side, train)
        graphs[name] = _refit(name, smaller, preprocessing, heads, variants), preprocessing
        variants.add_resolution(name, base, add_exits(name), preprocessing)

    for number, name in enumerate(name for name in spec.variants if name != EXACT):
        progress(f"making and comparing {name}", 0.5 * (1 + number) / (1 + len(spec.variants)))
        parts = parse_variant(name)
        written = name
        try:
            if parts.side:
                base = parts.graph if parts.graph in graphs else EXACT
                written = f"{base}-{parts.side}"
                add_resolution(written, base, parts.side)
            else:
                graphs[name] = _convert(spec, original, graph, name, train), None
                variants.add_lossy(name, add_exits(name))
        # The exceptions of onnx, ONNX Runtime and its quantiser have no common base.
        except Exception as exc:
            if not spec.is_untouched and not parts.side:
                raise
            graphs.pop(written, None)
            variants.remove(written)
            variants.notes.append(f"no {name} variant, because {_format_reason(exc)}")


def _refit(
    name: str,
    graph: StagedGraph,
    preprocessing: VariantInput,
    heads: HeadFitter | None,
    variants: CheckedVariants,
) -> StagedGraph:
    """The graph of a lower resolution, with a fitted head if the model gets one that helps."""
    if heads is not None:
        graph, variants.head_notes[name] = heads.refit(graph, preprocessing)
    return graph


def _prepare_heads(
    spec: ModelSpec,
    original: Original,
    variants: CheckedVariants,
    graph: StagedGraph,
    splits: Mapping[str, Examples],
) -> HeadFitter | None:
    """The fitter of heads; None if the model has no variants that get one."""
    if not spec.fits_heads and spec.student is None:
        return None
    manifest = attach_variants(variants.manifest, variants.written)
    heads = HeadFitter(graph, manifest, original.convert, select_unmeasured(splits))
    if heads.obstacle:
        variants.notes.append(f"no fitted heads at lower resolutions, because {heads.obstacle}")
    return heads


def _add_student(student: OtherModel, heads: HeadFitter | None, variants: CheckedVariants) -> None:
    """Write the student with a fitted head. Raises InvalidModel."""
    if heads is None:
        raise InvalidModel(
            'a model whose graph cannot be rewritten can have no student; give --student ""'
        )
    try:
        model, preprocessing, variants.head_notes[STUDENT] = heads.teach(student)
        variants.add_uncut(STUDENT, model, preprocessing)
    except InvalidModel as exc:
        raise InvalidModel(f"the student cannot be a variant, because {exc}") from exc
    except Exception as exc:  # the exceptions of onnx and ONNX Runtime have no common base
        raise InvalidModel(
            f"the student cannot be a variant, because {_format_reason(exc)}; name another network"
        ) from exc


def _convert(
    spec: ModelSpec, original: Original, graph: StagedGraph, name: str, train: Examples
) -> StagedGraph:
    """The graph of a variant at the full resolution.

    Another form of the network gets the cuts of `graph`.
    """
    parts = parse_variant(name)
    staged = graph if parts.form == DENSE else stage_like(original.forms[parts.form].model, graph)
    converted = VARIANTS[parts.graph](
        staged, [original.convert(inputs) for inputs in take_calibration_inputs(train)]
    )
    if spec.is_untouched and parts.graph == "int8" and _has_same_operations(converted, staged):
        raise InvalidModel("no layer gains time from integers")
    return converted


def _has_same_operations(first: StagedGraph, second: StagedGraph) -> bool:
    return (
        first.model.graph.node == second.model.graph.node
        and first.model.graph.initializer == second.model.graph.initializer
    )


def _record_kept_variants(
    spec: ModelSpec,
    original: Original,
    manifest: Manifest,
    variants: CheckedVariants,
    graph: StagedGraph | None,
) -> Manifest:
    """The manifest with the specification's variants that were written, or else with the exact one.

    Other files are removed.
    """
    kept = [
        name for name in spec.variants if name in variants.written and not parse_variant(name).side
    ] or [EXACT]
    forms = original.forms
    names = tuple(own.name for own in spec.own_outputs)
    notes = tuple(variants.notes)
    if graph is not None:
        # An ONNX file was simplified before it was cut, which may change its size.
        if spec.graph is not None:
            forms = {DENSE: Exported(graph.model, *onnx_file.measure_graph(graph.model))}
        # The network's own outputs are unknown, or include its early exits.
        if len(names) != len(graph.exit_outputs[-1]):
            names = graph.exit_outputs[-1]
        notes += spec.notes
    if EXACT not in kept:
        variants.remove(EXACT)
        notes += (
            (
                f"without {EXACT}, the outputs of {min(kept)} count as the exact ones, although"
                " they may differ from your network's"
            ),
        )
    if spec.own_inputs and not spec.is_untouched:
        notes += (
            (
                "it takes images, but not its module's own tensors, because drlctl has trained the"
                " module or a form of it"
            ),
        )

    written = {}
    for name in kept:
        form = forms[parse_variant(name).form]
        info = replace(
            variants.written[name].info, num_parameters=form.num_parameters, flops=form.flops
        )
        written[name] = variants.written[name]._replace(info=info)

    # These have counted their own size.
    written |= {name: each for name, each in variants.written.items() if name not in written}
    return replace(attach_variants(manifest, written), output_names=names, notes=notes)


def _format_reason(exc: Exception) -> str:
    """What went wrong, without the advice after it."""
    if isinstance(exc, DrlctlError):
        return str(exc).partition("; ")[0]
    return f"its graph cannot be rewritten ({str(exc).strip()[:200]})"


def _make_cases(spec: ModelSpec, original: Original, examples: Examples) -> list[Case]:
    """Make requests with the untouched model's predictions.

    There are none if the model gives different predictions for the same request.
    """
    requests = [examples.inputs(index) for index in range(min(NUM_COMPARED, len(examples.labels)))]
    predictions = [original.answer(inputs) for inputs in requests]
    if measure_deviation(original.answer(requests[0]), predictions[0]).relative > TOLERANCE:
        return []
    cases = [Case(inputs, outputs) for inputs, outputs in zip(requests, predictions, strict=True)]
    if spec.is_untouched:
        return [*cases, *_make_doubled_cases(spec, original, requests[0])]
    return cases


def _make_doubled_cases(spec: ModelSpec, original: Original, request: Tensors) -> list[Case]:
    """Make a case whose variable axes have twice the length.

    There is none if no axis is variable, or if the untouched model does not take the case.
    """
    inputs = request if spec.images is None else original.convert(request)
    doubled = []
    for own, tensor in zip(spec.own_inputs, inputs, strict=True):
        repeats = [1 if extent is not None else 2 for extent in own.shape or ()]
        doubled.append(np.tile(tensor, repeats + [1] * (tensor.ndim - len(repeats))))

    if (
        not sum(tensor.nbytes for tensor in inputs)
        < sum(tensor.nbytes for tensor in doubled)
        <= MAX_DOUBLED_BYTES
    ):
        return []

    try:
        return [Case(doubled, original.answer(doubled))]
    except InvalidModel:
        return []  # many files declare lengths as variable that are not


def stage_as_specified(
    spec: ModelSpec, model: onnx.ModelProto, inputs: Sequence[np.ndarray]
) -> StagedGraph:
    """The network's graph with the specification's cuts.

    Raises InvalidModel like `find_stages`, and the errors of ONNX Runtime.
    """
    declared: list[onnx.ValueInfoProto] = []
    if spec.is_untouched:
        model, declared = prepare_graph(spec, model, inputs)

    num_exits = len(model.graph.output) if spec.has_exits or not spec.is_untouched else 1
    _, cuts = find_stages(
        model, after=spec.cuts, max_stages=max(spec.max_stages, num_exits), examples=inputs
    )
    graph = stage_at(model, cuts, declared)
    if (spec.has_exits or spec.is_trained_here) and any(
        len(outputs) > 1 for outputs in graph.exit_outputs
    ):
        raise InvalidModel(
            f"{spec.factory or 'the graph'} must return the logits of its exits shallowest first,"
            " from different depths"
        )
    return graph


def prepare_graph(
    spec: ModelSpec, model: onnx.ModelProto, inputs: Sequence[np.ndarray]
) -> tuple[onnx.ModelProto, list[onnx.ValueInfoProto]]:
    """A user's graph with the shapes of these inputs, and its inputs as it declares them.

    Errors as for `stage_as_specified`.
    """
    if any(own.dtype == "text" for own in (*spec.own_inputs, *spec.own_outputs)):
        raise InvalidModel("it takes or returns texts")
    simple = onnx_file.simplified(model) if spec.graph else model
    shaped = onnx_file.record_shapes(simple, inputs)
    del shaped.graph.metadata_props[:]
    if not spec.has_exits:
        mark_as_one_prediction(shaped.graph)
    return shaped, list(map(deepcopy, simple.graph.input))  # a part would keep all of `simple`
