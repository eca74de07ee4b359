"""The source file and the options of an added model, kept for the next `drlctl models add`."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from drlctl.runtime.errors import UnknownModel
from drlctl.runtime.models.added.sources import (
    fingerprint_source,
    is_source,
    locate_source,
    name_source,
)
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.migrations import infer_options
from drlctl.runtime.models.registry import list_names, read_addition, read_known_spec, read_source
from drlctl.runtime.models.spec.fingerprints import hash_data
from drlctl.runtime.models.spec.options import NO_SAMPLES, ModelOptions
from drlctl.runtime.models.spec.preprocessing import NEVER_GUESSED
from drlctl.runtime.models.spec.zoo import ModelSpec


def choose_name(target: str) -> str:
    """The default name for an ONNX file or a hub model.

    It gets a suffix if another one has that name.
    """
    name = name_source(target)
    origin = locate_source(target)
    qualified = f"{name[:56]}-{hashlib.sha256(os.fsencode(origin)).hexdigest()[:6]}"
    if qualified in list_names():
        return qualified

    addition = read_addition(name)
    if addition is None or addition.origin == origin:
        return name
    return name if _is_copy(target, name) else qualified


def choose_origin(target: str, name: str) -> str:
    """The file that owns a model's name. A copy takes it over only if the original is gone."""
    addition = read_addition(name)
    if addition is not None and os.path.exists(addition.origin) and _is_copy(target, name):
        return addition.origin
    return locate_source(target)


def _is_copy(target: str, name: str) -> bool:
    source = read_source(name)
    return (
        source is not None
        and is_source(target)
        and source.fingerprint == fingerprint_source(target)
    )


def recall_options(name: str, named: ModelOptions, reset: Sequence[str] = ()) -> ModelOptions:
    """The options of the model's last `add` that still apply beside the newly named ones.

    The fields in `reset` are left out.
    """
    try:
        spec = read_known_spec(name)
    except UnknownModel:  # adding the model again repairs a damaged entry
        return ModelOptions()
    if spec is None or not spec.own_inputs:  # it is new, or was not added from a trained network
        return ModelOptions()
    addition = read_addition(name)
    kept = addition.options if addition else infer_options(spec)

    if kept.data and (named.samples or named.example):  # the labels have named the classes
        labelled = replace(
            kept.settings, prediction_type=spec.prediction_type, classes=spec.classes or None
        )
        kept = replace(kept, settings=labelled)
    if named.data or named.samples or named.example:  # they exclude each other
        kept = replace(kept, data="", samples="", example="")
    if named.shape:
        kept = replace(kept, further_inputs={})
    if named.settings.preprocess:  # else the earlier options would override the new preset
        reset = [*reset, *NEVER_GUESSED]
    settings = _leave_out(kept.settings, [*select_given(named.settings), *reset])
    return replace(_leave_out(kept, [*select_given(named), *reset]), settings=settings)


def merge_options(kept: ModelOptions, named: ModelOptions) -> ModelOptions:
    """The kept options, with the named ones in their place."""
    settings = replace(kept.settings, **select_given(named.settings))
    return replace(kept, **select_given(named) | {"settings": settings})


def make_portable(options: ModelOptions, spec: ModelSpec) -> ModelOptions:
    """The options to remember, whose paths hold in any working directory."""
    others = []
    for option in options.other_models:
        variant, _, model = option.partition("=")
        others.append(option if model in list_names() else f"{variant}={_make_absolute(model)}")

    return replace(
        options,
        name="",
        data=_make_absolute(options.data),
        samples=_make_absolute(options.samples),
        example=options.example and (spec.example or ""),
        weights=spec.weights or "",
        other_models=tuple(others),
        student=options.student
        if options.student in list_names()
        else _make_absolute(options.student),
    )


def hash_samples(samples: str) -> str:
    """The hash of the samples in a folder or a file; empty if there is no such path."""
    return hash_data(Path(samples)) if os.path.exists(samples) else ""


def needs_samples(name: str, samples: str) -> bool:
    """Whether samples are given, and the model was not added with exactly these."""
    if not samples:
        return False
    addition = read_addition(name)
    # Earlier versions may have samples even if the present one has none.
    if samples == NO_SAMPLES or addition is None or not addition.samples_sha256:
        return True
    return addition.samples_sha256 != hash_samples(samples)


def needs_preset(name: str, preprocess: str) -> bool:
    """Whether --preprocess is given, and the model was not added with exactly this one."""
    if not preprocess:
        return False
    addition = read_addition(name)
    return addition is None or addition.options.settings.preprocess != preprocess


def took_files(name: str) -> bool:
    """Whether the last model of this name was added for images or sounds."""
    try:
        spec = read_known_spec(name)
    except UnknownModel:  # adding the model again repairs a damaged entry
        return False
    return spec is not None and spec.takes_files


def find_source(name: str) -> str:
    """The ONNX file or hub model from which a model was added.

    The result is empty if there is none, or if that file or the model has changed since.
    """
    addition = read_addition(name)
    source = read_source(name)
    if addition is None or source is None:
        return ""

    # A hub model's fingerprint is its name, with the revision if the user has named one.
    for target in (source.fingerprint, addition.origin):
        if is_source(target) and fingerprint_source(target) == source.fingerprint:
            return target
    return ""


def select_given(options: msgspec.Struct) -> dict[str, Any]:
    """The fields that differ from their defaults."""
    defaults = type(options)()
    return {
        name: value for name, value in asdict(options).items() if value != getattr(defaults, name)
    }


def _leave_out[Options: msgspec.Struct](kept: Options, fields: Iterable[str]) -> Options:
    defaults = type(kept)()
    return replace(
        kept, **{name: getattr(defaults, name) for name in fields if name in kept.__struct_fields__}
    )


def _make_absolute(path: str) -> str:
    is_path = path not in BUILT_IN and os.path.exists(path)
    return os.path.abspath(path) if is_path else path
