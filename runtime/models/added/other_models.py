"""Describes a network that becomes a variant of the added model (`--variant`, `--student`)."""

from __future__ import annotations

import re
from pathlib import Path

import onnx
from msgspec.structs import replace
from safetensors.numpy import load as load_tensors

from drlctl.runtime.artifacts.losses import ALL_TECHNIQUES, CODEC_SUFFIX, EXITS
from drlctl.runtime.artifacts.manifest import VariantInput, load_manifest, name_segment, read_stored
from drlctl.runtime.artifacts.reading import CLASS
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.added.imported_files import import_file
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.preprocessing import PIXEL_SETTINGS
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.models.spec.variant_names import (
    FORM_NAMES,
    GRAPH_NAMES,
    STUDENT,
    VARIANT_PATTERN,
)
from drlctl.runtime.models.spec.zoo import ModelSpec, OtherModel
from drlctl.runtime.transport.codecs import is_for_images


def split_option(text: str) -> tuple[str, str]:
    """The name and the model in `NAME=MODEL`.

    Raises InvalidConfig, also for a name that could mean another technique.
    """
    name, _, model = text.partition("=")
    if not model or VARIANT_PATTERN.fullmatch(name) is None:
        raise InvalidConfig(
            "--variant must be like small=small.onnx, with a name of letters, digits and . _ + -;"
            f" got {text!r}"
        )

    is_taken = re.split("[+-]", name.lower())[0] in (
        *FORM_NAMES,
        *GRAPH_NAMES,
        EXITS,
        ALL_TECHNIQUES,
    )
    if is_taken or name.endswith(CODEC_SUFFIX) or is_for_images(name):
        raise InvalidConfig(
            f"{name!r} is the name of one of drlctl's own techniques; give the variant another one,"
            " such as small"
        )
    return name, model


def describe_file(target: str, options: ModelOptions) -> OtherModel:
    """An ONNX file, with the settings that the options give the full model.

    Raises like `add_spec`.
    """
    spec = add_spec(
        target,
        ModelOptions(data=options.data, samples=options.samples, settings=options.settings),
    )
    if spec.graph is None:
        raise InvalidConfig(
            f"--variant takes an ONNX file or the name of an added model, got {target!r}; add that"
            " model first"
        )
    return describe_spec(spec)


def check_teacher(spec: ModelSpec, options: ModelOptions) -> None:
    """Raise InvalidConfig unless the model can have a student. That needs no download."""
    if spec.dataset is None:
        raise InvalidConfig(
            "--student needs examples to fit its head to; give a few hundred images with --samples"
        )
    if spec.prediction_type != CLASS or spec.images is None or not spec.is_untouched:
        raise InvalidConfig(
            "--student is for a classifier of images that drlctl does not train; for another model,"
            " give a smaller one with the same outputs with --variant"
        )
    if any(split_option(option)[0] == STUDENT for option in options.other_models):
        raise InvalidConfig(
            f"--student adds the variant {STUDENT}, and --variant has that name too; rename it"
        )


def specify_student(options: ModelOptions) -> ModelSpec:
    """The specification of the network that `--student` names.

    Unless its maker has published a preprocessing, it gets the options for the full model's pixel
    values. Raises InvalidConfig if there are none, and like `add_spec`.
    """
    own = ModelOptions(name=STUDENT, variants=("fp32",))
    spec = add_spec(options.student, own)
    given = Settings(
        preprocess=options.settings.preprocess,
        **{name: getattr(options.settings, name) for name in PIXEL_SETTINGS},
    )
    if spec.images is None and given != Settings():
        spec = add_spec(options.student, replace(own, settings=given))
    if spec.images is None:
        raise InvalidConfig(
            f"the preprocessing of images for the student {options.student} is not known; add it as"
            " a model of its own with --preprocess, and give that model's name to --student"
        )
    return spec


def describe_spec(spec: ModelSpec) -> OtherModel:
    """The ONNX file of a specification."""
    assert spec.graph is not None
    return OtherModel(
        spec.graph,
        VariantInput(spec.own_inputs, spec.images, spec.input),
        spec.reading,
        spec.classes,
    )


def describe_built(directory: Path) -> OtherModel:
    """The full variant of a built model, with its own preprocessing. Raises UnknownModel."""
    manifest = load_manifest(directory)
    info = manifest.variants[manifest.full_variant]
    model = onnx.load_from_string(
        read_stored(directory, info.segments[name_segment(*manifest.whole_segment)])
    )
    weights = load_tensors(read_stored(directory, info.weights)) if info.weights else {}
    for tensor in model.graph.initializer:
        if tensor.data_location == onnx.TensorProto.EXTERNAL:
            tensor.CopyFrom(onnx.numpy_helper.from_array(weights[tensor.name], tensor.name))

    images = manifest.images
    # Its graph takes pixels, and does the rest itself.
    if images is not None and not manifest.own_inputs:
        images = replace(images, colours="rgb")

    preprocessing = VariantInput(
        manifest.own_inputs or manifest.input_types, images, manifest.input
    )
    return OtherModel(
        import_file(model.SerializeToString(deterministic=True), ".onnx"),
        preprocessing,
        manifest.reading,
        manifest.classes,
    )
