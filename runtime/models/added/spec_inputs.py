"""Adds a network's inputs to its specification, to suit the kind of the user's examples."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import draw_examples
from drlctl.runtime.artifacts.reading import BOXES
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.artifacts.text_input import are_token_inputs
from drlctl.runtime.errors import InvalidConfig, InvalidDataset, InvalidModel
from drlctl.runtime.media.images import ImageSpec
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.added import hub, texts
from drlctl.runtime.models.added.given import (
    GivenData,
    GivenNetwork,
    import_torch,
    sets_any,
)
from drlctl.runtime.models.added.imported_files import import_file
from drlctl.runtime.models.added.inputs import (
    IMAGE_SETTINGS,
    IMAGE_SIDE,
    OTHER_LENGTH,
    can_take_images,
    can_take_sounds,
    has_three_channels,
    infer_module_inputs,
    infer_pixels_input,
    infer_typical_inputs,
    mark_channel_axis,
)
from drlctl.runtime.models.added.meaning import GRAPH
from drlctl.runtime.models.datasets.arrays import (
    Arrays,
    split_by_example,
)
from drlctl.runtime.models.datasets.sounds import read_rate_hz
from drlctl.runtime.models.graph import onnx_file
from drlctl.runtime.models.spec.formats import IS_GENERATIVE
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.preprocessing import UnknownPreprocessing, read_preset
from drlctl.runtime.models.spec.settings import ASSUMED, OPTION, Settings, Source, merge
from drlctl.runtime.models.spec.zoo import ModelSpec
from drlctl.runtime.transport.codecs.raw import format_specs, make_tensor_spec


class SpecWithInputs(NamedTuple):
    """A specification with its inputs, the settings that they imply, and one request's tensors."""

    spec: ModelSpec
    sources: list[Source]
    example: list[np.ndarray]


def find_text_model(spec: ModelSpec, network: GivenNetwork) -> texts.TextModel | None:
    """The network's tokenizer and its limits; None unless it takes tokens and has them."""
    if network.folder is None:
        return None
    if network.model is not None:
        inputs = tuple(map(onnx_file.read_tensor_type, onnx_file.list_inputs(network.model)))
        return texts.find_graph_tokenizer(network.folder, inputs)

    tokenizer = hub.load_tokenizer(network.folder)
    if tokenizer is None:
        return None
    return texts.adopt_tokenizer(
        network.folder, tokenizer, import_torch().list_argument_names(spec)
    )


def tokenize_samples(options: ModelOptions, model: texts.TextModel | None) -> ModelOptions:
    """The options with a file of tokens in place of a file of texts.

    A text model without examples gets some.
    """
    source = options.example or options.data or options.samples
    if model is not None and not source:
        if options.shape:
            model = model._replace(
                inputs=tuple(replace(own, shape=(1, options.shape[-1])) for own in model.inputs)
            )
        return replace(options, example=texts.import_tokens(model, texts.PROBES))
    if not texts.is_text_file(source):
        return options

    if model is None:
        raise InvalidConfig(
            f"{source} has texts, but no tokenizer.json beside the model fills its inputs; give"
            " arrays in an .npz file"
        )
    if options.data:
        raise InvalidConfig(f"{source} has no labels; give it with --samples")
    tokens = texts.import_tokens(model, texts.read_texts(Path(source)))
    return replace(options, example=tokens) if options.example else replace(options, samples=tokens)


def add_tokenizer(spec: ModelSpec, model: texts.TextModel) -> ModelSpec:
    """Add the model's tokenizer to the specification, if the network's inputs are tokens.

    Raises InvalidDataset if the examples lack an input, for which the export would silently use a
    default.
    """
    names = [own.name for own in model.inputs]
    if len(spec.own_inputs) == len(names) == 1:  # a module's only input has no name yet
        spec = replace(
            spec, own_inputs=(replace(spec.own_inputs[0], name=names[0]),), input_name=names[0]
        )
    if missing := [name for name in names if name not in spec.inputs]:
        raise InvalidDataset(
            f"the model's tokenizer gives {', '.join(names)}, but the examples lack"
            f" {', '.join(missing)}; save all its arrays, or give a .txt file with one text on each"
            " line"
        )
    return replace(spec, text=model.text) if are_token_inputs(spec.own_inputs) else spec


def add_inputs(
    spec: ModelSpec, network: GivenNetwork, data: GivenData, options: ModelOptions
) -> SpecWithInputs:
    """The specification with its inputs, which are arrays, images, sounds or other tensors."""
    preset = read_preset(options.settings)
    known, _ = merge([Source(OPTION, options.settings), preset, *network.published])
    # Published settings only suggest images, and count if there are no data.
    wants_images = asks_for_images(data, options)
    if wants_images and (data.arrays or data.sounds):
        raise InvalidConfig(
            f"options for images have no effect on {data.source}; give images as data, or leave"
            " these options out"
        )

    may_take_images = wants_images or (not data.source and sets_any(known, IMAGE_SETTINGS))
    image = (known.size or (IMAGE_SIDE, IMAGE_SIDE)) if may_take_images else None
    spec = replace(spec, own_inputs=tuple(_find_own_inputs(spec, network, data, options, image)))
    if data.arrays is not None:
        return _adapt_to_arrays(spec, data.arrays, Path(data.source), options)
    if any(own.name.startswith("past_key_values") for own in spec.own_inputs):
        raise InvalidModel(f"{spec.name} {IS_GENERATIVE}")
    if spec.graph and not data.source and options.shape[:1] in ((), (1,)):
        may_take_images |= has_three_channels(spec.own_inputs[0])
    if wants_images or (may_take_images and can_take_images(spec.own_inputs)):
        return _adapt_to_images(spec, known, options)

    inputs = _adapt_to_sounds_or_tensors(spec, known, data.sounds, options)
    return inputs._replace(sources=[*inputs.sources, Source(OPTION, options.settings), preset])


def asks_for_images(data: GivenData, options: ModelOptions) -> bool:
    """Whether the user's data or options demand that the model takes images."""
    given, _ = merge([Source(OPTION, options.settings), read_preset(options.settings)])
    is_detector = given.prediction_type == BOXES and not data.source
    return data.has_images or is_detector or sets_any(given, (*IMAGE_SETTINGS, "boxes"))


def _adapt_to_arrays(
    spec: ModelSpec, arrays: Arrays, file: Path, options: ModelOptions
) -> SpecWithInputs:
    example = [np.asarray(column[0]) for column in split_by_example(arrays, spec.own_inputs, file)]
    if options.example:
        spec = replace(spec, example=import_file(file.read_bytes(), file.suffix))
    if len(example) > 1:
        spec = replace(spec, input_name=spec.own_inputs[0].name)
    return _add_typical(spec, [make_tensor_spec(tensor) for tensor in example], [])._replace(
        example=example
    )


def _adapt_to_images(spec: ModelSpec, known: Settings, options: ModelOptions) -> SpecWithInputs:
    types = tuple(mark_channel_axis(own, options.shape) for own in spec.own_inputs)
    pixels, is_fixed = infer_pixels_input(types, options, known.size)
    if options.shape:
        origin = OPTION
    else:
        origin = GRAPH if is_fixed and spec.graph is not None else ASSUMED
    if origin == ASSUMED and known.size:  # the source that gave this size stays its origin
        sources = []
    else:
        sources = [Source(origin, Settings(size=(pixels.shape[2], pixels.shape[3])))]

    return _add_typical(
        replace(spec, own_inputs=types, images=ImageSpec(), scale_pixels=True), [pixels], sources
    )


def _adapt_to_sounds_or_tensors(
    spec: ModelSpec, known: Settings, sounds: list[Path], options: ModelOptions
) -> SpecWithInputs:
    rate_hz = known.sampling_rate_hz
    inputs = infer_typical_inputs(spec.own_inputs, options, rate_hz or OTHER_LENGTH)
    if sounds and not rate_hz and can_take_sounds(inputs):
        hint = f"{sounds[0].name} has {read_rate_hz(sounds[0]) / 1e3:g}kHz"
        raise UnknownPreprocessing(spec.name, ["sampling_rate_hz"], hint)
    if rate_hz and can_take_sounds(inputs):
        if options.shape:
            origin = OPTION
        else:
            origin = ASSUMED if None in (spec.own_inputs[0].shape or ())[1:] else GRAPH
        spec = replace(spec, sampling_rate_hz=rate_hz, standardises_sounds=bool(known.standardise))
        return _add_typical(
            spec, inputs, [Source(origin, Settings(size=(1, max(inputs[0].shape))))]
        )
    if sounds:
        got = format_specs(inputs)
        raise InvalidConfig(
            f"a network for sounds must have one input of float32, like [1, T], got {got}; give"
            " others as arrays"
        )
    return _add_typical(spec, inputs, [])


def _add_typical(
    spec: ModelSpec, inputs: list[TensorSpec], sources: list[Source]
) -> SpecWithInputs:
    """Add the input shapes of a typical request, and draw a random request of these shapes."""
    first_name = spec.own_inputs[0].name
    spec = replace(
        spec,
        input=inputs[0],
        # A module gets "input" by position.
        input_name=first_name if spec.graph or first_name != "input" else spec.input_name,
        further_inputs={
            own.name: each for own, each in zip(spec.own_inputs[1:], inputs[1:], strict=True)
        },
    )
    return SpecWithInputs(
        spec, sources, draw_examples(inputs, 1, np.random.default_rng(0)).inputs(0)
    )


def _find_own_inputs(
    spec: ModelSpec,
    network: GivenNetwork,
    data: GivenData,
    options: ModelOptions,
    image: tuple[int, int] | None,
) -> list[TensorType]:
    """The types of the network's own inputs.

    `image`: the height and width to assume if it may take images, else None.
    """
    if network.model is not None:
        return [onnx_file.read_tensor_type(value) for value in onnx_file.list_inputs(network.model)]
    arrays = data.arrays.inputs if data.arrays is not None else {}
    if arrays:
        arguments = import_torch().list_argument_names(spec)
        unknown = [name for name in arrays if name not in arguments]
        if len(arrays) == 1 and (unknown or arguments[0] in arrays):  # it is passed by position
            return infer_module_inputs({"input": next(iter(arrays.values()))}, options, image)
        if unknown:
            raise InvalidDataset(
                f"{data.source} has the arrays {', '.join(unknown)}, but the arguments of the"
                f" network are {', '.join(arguments)}"
            )
        arrays = {name: arrays[name] for name in arguments if name in arrays}
    elif not (options.shape or image):
        names = import_torch().list_token_inputs(spec)
        if {"input_ids", "attention_mask"} <= set(names):
            arrays = dict.fromkeys(names, np.ones((1, OTHER_LENGTH), np.int64))
    return infer_module_inputs(arrays, options, image)
