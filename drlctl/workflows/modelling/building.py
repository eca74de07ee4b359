"""The work of `drlctl models`: build, add and compress models, and report the results.

All other commands, and the Python API, turn an ONNX file or an hf:// name into a model with
`resolve_model`.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import load_exit_results
from drlctl.runtime.artifacts.losses import Evidence
from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, Manifest, load_manifest
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.config.factories import import_from_here
from drlctl.runtime.console.output import ProgressLine, note
from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.host.advice import quote
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.inference.early_exit import take_exits
from drlctl.runtime.inference.engine import have_same_outputs
from drlctl.runtime.models.added.description import (
    Setting,
    describe,
    describe_assumptions,
    format_options,
    list_preprocessing_warnings,
    read_guess,
)
from drlctl.runtime.models.added.sources import fingerprint_source, is_source, name_target
from drlctl.runtime.models.build import build_own, build_spec, ensure_model, ensure_trained_model
from drlctl.runtime.models.building.memory_use import measure_loaded_bytes
from drlctl.runtime.models.registry import (
    Addition,
    ModelSource,
    add_folder,
    check_name,
    find_folder,
    find_spec,
    list_names,
    read_addition,
    read_source,
    register,
)
from drlctl.runtime.models.remembered import (
    choose_name,
    choose_origin,
    find_source,
    hash_samples,
    make_portable,
    merge_options,
    needs_preset,
    needs_samples,
    recall_options,
    select_given,
    took_files,
)
from drlctl.runtime.models.spec.options import NO_SAMPLES, ModelOptions, add_variant, name_option
from drlctl.runtime.models.spec.preprocessing import UNKNOWN, UnknownPreprocessing, list_missing
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.models.spec.zoo import ZOO, ModelSpec, OtherModel
from drlctl.workflows.modelling.forgetting import INPUT_OPTIONS, forget_inputs

Ask = Callable[[UnknownPreprocessing], str]
"""Asks the user for the value of --preprocess, and returns nothing if nobody can answer."""


class Confidence(msgspec.Struct, frozen=True, kw_only=True):
    """Results of exits by confidence on the test split.

    The thresholds are calibrated on the validation split.
    """

    thresholds: tuple[float, ...]
    """Normalised entropy below which a request leaves, for every exit but the last."""
    shares: tuple[float, ...]
    """Share of the requests that leave at each exit."""
    accuracy: float | None
    """None without labels."""
    saved_fraction: float
    """The mean reference time that is saved, as a share of the full network's.

    It is below 0 if the heads take longer than the time that the exits save.
    """


class VariantReport(msgspec.Struct, frozen=True, kw_only=True):
    """Accuracy, size and times of one variant."""

    accuracy: tuple[float, ...]
    """Share of correct predictions of each exit, on the test split; empty without labels."""
    largest_difference: float | None
    """Largest difference from the untouched model's outputs, at any partition point.

    It is None if they could not be compared.
    """
    num_parameters: int
    flops: int
    stored_bytes: int
    """Size of all files of the variant."""
    loaded_bytes: int | None = None
    """Memory with all segments loaded (runtime/models/building/memory_use.py); None: not measured.
    """
    stage_reference_s: tuple[float, ...]
    head_reference_s: tuple[float, ...]
    confidence: Confidence | None = None
    """None for a network with one exit."""


class Built(msgspec.Struct, frozen=True, kw_only=True):
    """A built model."""

    name: str
    version: str
    directory: str
    exit_ends: tuple[int, ...]
    prediction_type: str
    """Kind of the prediction (runtime/inference/quality.py)."""
    full_variant: str
    variants: dict[str, VariantReport]
    lossy_choices: dict[str, Evidence]
    inputs: tuple[TensorType, ...]
    outputs: tuple[TensorType, ...]
    settings: list[Setting]
    """`inputs`, `outputs` and `settings` are empty for a network that drlctl has trained."""
    notes: tuple[str, ...]
    warnings: tuple[str, ...]


def build_model(target: str, options: ModelOptions, progress: Progress) -> Built:
    """Train `target` on the data of the options.

    Without data, it builds the model of that name as it is specified.

    Raises InvalidConfig for options without data, and like `make_spec` and `ensure_model`.
    """
    import_from_here()
    if not options.data:
        if options != ModelOptions() or ":" in target:
            raise InvalidConfig(
                "options and factories need training data: give --data, a folder or digits"
            )
        if target in ZOO:
            return report(ensure_model(target, progress=progress))
        return report(build_own(find_spec(target), progress=progress))
    if target not in ZOO and target in list_names():
        raise InvalidConfig(
            f"{target!r} is trained already; build it without --data, or give its architecture"
        )

    with needs_extra("train", "training a network"):
        from drlctl.runtime.models.added.training_spec import make_spec
    return report(build_own(make_spec(target, options), progress=progress))


def add_model(
    target: str,
    options: ModelOptions,
    progress: Progress,
    reset: Sequence[str] = (),
    ask: Ask | None = None,
) -> Built:
    """Build and register a trained network without training it, or copy a built model's folder.

    A model that exists keeps the options that are not given again, except the fields in `reset`.
    If these empty its samples, data or example, their copies are deleted. `ask` is called if the
    preprocessing is unknown, and the model remembers the answer.
    Raises like `add_spec`, `build_own` and `add_folder`.
    """
    if options.samples == NO_SAMPLES:
        options, reset = replace(options, samples=""), [*reset, "samples"]
    if (Path(target) / MANIFEST_NAME).exists():
        if options != ModelOptions():
            raise InvalidConfig(
                f"{target} is a built model, which is added as it is; leave out the options"
            )
        return report(add_folder(Path(target)))
    # These import onnx, which the other commands need not wait for.
    from drlctl.runtime.models.added.other_models import describe_built, describe_file, split_option

    import_from_here()
    named = options
    options = _complete_options(target, named, reset)
    variants = list(map(split_option, options.other_models))
    spec, options = _specify(target, options, named, ask)
    others = {}
    for name, model in variants:
        if name in others:
            raise InvalidConfig(f"--variant has the name {name!r} twice; give each variant its own")
        others[name] = (
            describe_built(ensure_model(model))
            if model in list_names()
            else describe_file(model, options)
        )
    student = _describe_student(spec, options, progress) if options.student else None
    spec = replace(spec, other_models=others, student=student)
    source = ModelSource(fingerprint_source(target)) if is_source(target) else None
    addition = Addition(
        choose_origin(target, spec.name),
        make_portable(options, spec),
        hash_samples(options.samples),
    )
    folder = build_own(spec, progress, source, addition)
    if any(field in reset and not getattr(named, field) for field in INPUT_OPTIONS):
        forget_inputs(spec.name, folder, options)
    return report(folder)


def _describe_student(spec: ModelSpec, options: ModelOptions, progress: Progress) -> OtherModel:
    """The network that `--student` names, for the model `spec`.

    Raises InvalidConfig for a model that can have none, and like `add_spec` and `build_spec`.
    """
    from drlctl.runtime.models.added import other_models

    other_models.check_teacher(spec, options)
    if options.student in list_names():
        return other_models.describe_built(ensure_trained_model(options.student))
    student = other_models.specify_student(options)
    if student.graph is not None:
        return other_models.describe_spec(student)

    def show(phase: str, _share: float) -> None:
        progress(f"the student: {phase}", 0.0)

    # A PyTorch network is exported by building it.
    with TemporaryDirectory() as scratch:
        return other_models.describe_built(build_spec(student, Path(scratch), show))


def _specify(
    target: str, options: ModelOptions, named: ModelOptions, ask: Ask | None
) -> tuple[ModelSpec, ModelOptions]:
    """The specification, and the options with the user's answer about the preprocessing.

    Raises like `add_spec`, and UnknownPreprocessing if a model would stop taking files unasked.
    """
    from drlctl.runtime.models.added.spec import add_spec

    spec = None
    try:
        spec = add_spec(target, options, named)
        missing = list_missing(spec.origins)
        if not missing or (options.settings.preprocess or "").lower() == UNKNOWN:
            return spec, options
        lack = UnknownPreprocessing(
            spec.name,
            missing,
            f"`--preprocess {UNKNOWN}` replaces your model with one that takes only tensors",
        )
    except UnknownPreprocessing as exc:
        lack = exc

    if ask is not None and (answer := ask(lack)):
        options = replace(options, settings=replace(options.settings, preprocess=answer))
        return add_spec(target, options, named), options
    if spec is not None and not took_files(spec.name):
        return spec, options

    if (folder := find_folder(lack.model)) and (guess := read_guess(load_manifest(folder))):
        hint = (
            f"`drlctl models confirm {quote(lack.model)}` keeps the guess of an earlier drlctl,"
            f" {format_options(guess)}"
        )
        raise UnknownPreprocessing(lack.model, lack.missing, hint)
    raise lack


def _complete_options(target: str, named: ModelOptions, reset: Sequence[str]) -> ModelOptions:
    """The options with the model's name, and with those that it remembers.

    The user is told about both.
    """
    name = named.name or name_target(target, named)
    if not named.name and is_source(target) and (own_name := choose_name(target)) != name:
        note(
            f"{name} is another file's model, so this one is called {own_name}; `drlctl models add"
            f" {quote(target)} --name {quote(name)}` would replace that one"
        )
        name = own_name

    kept = recall_options(name, named, reset)
    has_examples = named.data or named.samples or kept.data or kept.samples
    if (kept.other_models or kept.student) and not has_examples:
        note(f"{name} loses its --variant and --student, because these need examples")
        kept = replace(kept, other_models=(), student="")

    fields = (select_given(kept) | select_given(kept.settings)).keys() - {"settings"}
    if fields:
        listed = ", ".join(sorted(set(map(name_option, fields))))
        note(
            f"{name} keeps its earlier {listed}; to start afresh, first run `drlctl models remove"
            f" {quote(name)}`"
        )
    return replace(merge_options(kept, named), name=name)


def resolve_model(
    target: str, samples: str = "", preprocess: str = "", ask: Ask | None = None
) -> str:
    """The name of the model that a user means.

    An ONNX file or hub model is prepared at its first use, and again if the file changes. With
    `samples` or `preprocess`, it is also prepared again unless it already has them.

    A model that `drlctl models add` has made from the same file is used with its options. Assumed
    settings are printed every time.
    Raises InvalidConfig in place of overwriting a model that was trained or compressed here, or is
    of unknown origin, and like `add_model`.
    """
    name = choose_name(target) if is_source(target) else target
    settings = Settings(preprocess=preprocess or None)
    options = ModelOptions(name=name, samples=samples, settings=settings)
    has_new_options = needs_samples(name, samples) or needs_preset(name, preprocess)
    if not is_source(target):
        if has_new_options:
            _prepare(_find_source_again(options), options, ask)
        return name

    folder = find_folder(name)
    source = read_source(name)
    is_current = folder and source and source.fingerprint == fingerprint_source(target)
    needs_preparing = not is_current or has_new_options
    if needs_preparing and folder and (source is None or read_addition(name) is None):
        # A file such as resnet.onnx has the same name as its model.
        if target == name and not has_new_options:
            return name
        raise InvalidConfig(
            f"preparing {target} would replace your model {name!r}, which may come from another"
            f" file or have been changed since; give {name} to use that model, or run `drlctl"
            f" models add {quote(target)}`, perhaps with another --name"
        )
    if needs_preparing:
        _prepare(target, options, ask)

    manifest = load_manifest(ensure_model(name))
    note(
        *manifest.warnings, *describe_assumptions(manifest), *list_preprocessing_warnings(manifest)
    )
    return name


def _prepare(source: str, options: ModelOptions, ask: Ask | None) -> None:
    note(f"preparing {source} as the model {options.name}; later commands reuse it")
    with ProgressLine() as progress:
        add_model(source, options, progress, ask=ask)


def _find_source_again(options: ModelOptions) -> str:
    """The file or hub model from which a model can be prepared again. Raises InvalidConfig."""
    name = options.name
    option = "--samples" if options.samples else "--preprocess"
    if name in ZOO:
        raise InvalidConfig(f"{name} comes with its own data and variants; leave out {option}")

    source = find_source(name)
    if not source:
        raise InvalidConfig(
            f"{option} needs the file that {name} was added from, but it is unknown, missing or"
            " has changed; give the ONNX file instead of the name, or use `drlctl models add`"
        )
    return source


def resolve_models(
    targets: Iterable[str], samples: str = "", preprocess: str = "", ask: Ask | None = None
) -> list[str]:
    """`resolve_model` for each.

    It also raises InvalidConfig if two would get the same name, and for samples or a preset
    without exactly one model.
    """
    targets = list(dict.fromkeys(targets))
    if (samples or preprocess) and len(targets) != 1:
        raise InvalidConfig(
            f"{'--samples' if samples else '--preprocess'} needs exactly one model, got"
            f" {', '.join(targets) or 'none'}; name the model that it is for"
        )

    names = [resolve_model(target, samples, preprocess, ask) for target in targets]
    if len(set(names)) < len(names):
        raise InvalidConfig(
            f"each model needs a name of its own, got {names}; give one with `drlctl models add"
            " FILE --name NAME`"
        )
    return names


def compress_model(
    name: str, variant: str, flops_share: float | None, new_name: str, progress: Progress
) -> tuple[Built, Built]:
    """The model before and after a variant is added, with measured memory.

    Raises InvalidModel if the network's code has changed its predictions since the model was built,
    and like `add_variant` and `build_spec`.
    """
    spec = add_variant(find_spec(name), variant, flops_share, new_name)
    check_name(spec.name)
    import_from_here()
    earlier = ensure_model(name, progress=progress)
    folder = build_spec(spec, progress=progress, earlier=earlier)
    if not have_same_outputs(earlier, folder):
        shutil.rmtree(folder)
        raise InvalidModel(
            f"the network of {name!r} gives other outputs than when it was built; add or build it"
            " again first"
        )

    after = report(folder, measure_memory=True)
    if variant not in after.variants:
        raise InvalidModel(f"{name} cannot have the variant {variant}: {'; '.join(after.notes)}")

    register(spec, folder=folder)
    return report(earlier, measure_memory=True), after


def report(directory: Path, *, measure_memory: bool = False) -> Built:
    """The figures of a built model, from its manifest and its predictions on the test split."""
    manifest = load_manifest(directory)
    variants = {
        variant: _report_variant(directory, manifest, variant, measure_memory=measure_memory)
        for variant in manifest.variants
    }
    return Built(
        name=manifest.model,
        version=manifest.version,
        directory=str(directory),
        exit_ends=manifest.exit_ends,
        prediction_type=manifest.prediction_type,
        full_variant=manifest.full_variant,
        variants=variants,
        lossy_choices=manifest.evidence or {},
        inputs=manifest.own_inputs,
        outputs=manifest.own_outputs,
        settings=describe(manifest),
        notes=manifest.notes,
        warnings=(*manifest.warnings, *list_preprocessing_warnings(manifest)),
    )


def _report_variant(
    directory: Path, manifest: Manifest, variant: str, *, measure_memory: bool
) -> VariantReport:
    info = manifest.variants[variant]
    return VariantReport(
        accuracy=() if manifest.is_unlabelled else info.accuracy.get("test", ()),
        largest_difference=info.largest_difference,
        num_parameters=info.num_parameters,
        flops=info.flops,
        stored_bytes=info.stored_bytes,
        loaded_bytes=measure_loaded_bytes(directory, variant) if measure_memory else None,
        stage_reference_s=info.stage_reference_s,
        head_reference_s=info.head_reference_s,
        confidence=_evaluate_exits(directory, manifest, variant) if info.exit_thresholds else None,
    )


def _evaluate_exits(directory: Path, manifest: Manifest, variant: str) -> Confidence:
    info = manifest.variants[variant]
    results = load_exit_results(directory, "test", variant)
    # [examples] the exit of each; `results.correct` is [exits, examples]
    taken = take_exits(results.entropies, info.exit_thresholds)
    costs_s = np.array(info.compute_exit_costs_s(manifest.exit_ends))
    full_s = sum(info.stage_reference_s) + info.head_reference_s[-1]
    accuracy = None
    if not manifest.is_unlabelled:
        accuracy = float(results.correct[taken, np.arange(len(taken))].mean())
    return Confidence(
        thresholds=info.exit_thresholds,
        shares=tuple((np.bincount(taken, minlength=len(costs_s)) / len(taken)).tolist()),
        accuracy=accuracy,
        saved_fraction=float(1 - costs_s[taken].mean() / full_s),
    )
