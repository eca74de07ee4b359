"""Describes another network that becomes a variant of the added model (`--variant NAME=MODEL`)."""

from __future__ import annotations

import re
from pathlib import Path

import onnx
from msgspec.structs import replace
from safetensors.numpy import load as load_tensors

from drlctl.runtime.artifacts.losses import ALL_TECHNIQUES, CODEC_SUFFIX, EXITS
from drlctl.runtime.artifacts.manifest import VariantInput, load_manifest, name_segment, read_stored
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.added.imported_files import import_file
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.variant_names import FORM_NAMES, GRAPH_NAMES, VARIANT_PATTERN
from drlctl.runtime.models.spec.zoo import OtherModel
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
