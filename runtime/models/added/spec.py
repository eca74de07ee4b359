"""Makes the specification of a user's trained network.

It draws on the options, on what the network's maker has published, and on one run.

`drlctl models add` calls `add_spec`, and builds the model from the result. The steps are:
    1. Find the network, and the settings that its maker has published (published.py).
    2. Find the user's examples: images, sounds, texts or arrays.
    3. Work out the network's inputs, and the shapes of a typical request (inputs.py).
    4. Run the network once, and work out what its outputs mean (meaning.py).
    5. Complete the preprocessing of images. If a part is unknown, the model takes only tensors.
    6. Refuse options without an effect, and choose the variants (default_variants.py).

Settings travel as lists of `Source`, in which the first source with a value wins. An ONNX file
needs no torch. A network's own inputs are the tensors that it takes itself. A request may differ
from them: its image is still to be normalised. `Settings.fit` says how an image gets the input's
size, whereas `ModelSpec.fit` has the settings of training.
"""

from __future__ import annotations

import reprlib
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
import onnx
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import draw_examples
from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS, TENSORS, Reading
from drlctl.runtime.artifacts.source import hash_source
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.artifacts.text_input import are_token_inputs
from drlctl.runtime.errors import InvalidConfig, InvalidDataset, InvalidInput, InvalidModel
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.media.images import CROPPING_FITS, ImageSpec, find_images
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.added import hub, texts
from drlctl.runtime.models.added.default_variants import add_default_variants
from drlctl.runtime.models.added.description import format_options
from drlctl.runtime.models.added.imported_files import apply_options, import_file
from drlctl.runtime.models.added.inputs import (
    IMAGE_SETTINGS,
    IMAGE_SIDE,
    OTHER_LENGTH,
    adapt_preprocessing,
    assume_framing,
    can_take_images,
    can_take_sounds,
    check_preset_fits,
    find_missing,
    has_three_channels,
    imply_preprocessing,
    infer_module_inputs,
    infer_pixels_input,
    infer_typical_inputs,
    make_image_spec,
    mark_channel_axis,
)
from drlctl.runtime.models.added.meaning import GRAPH, TrialRun, find_meaning
from drlctl.runtime.models.added.published import (
    find_config_folder,
    read_pooling,
    read_published_settings,
    select_metadata,
)
from drlctl.runtime.models.added.sources import name_target
from drlctl.runtime.models.datasets import OWN_DATA, check_exists, check_labelled
from drlctl.runtime.models.datasets.arrays import (
    Arrays,
    is_array_file,
    read_arrays,
    split_by_example,
)
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.datasets.folder import list_images
from drlctl.runtime.models.datasets.sounds import find_sounds, read_rate_hz
from drlctl.runtime.models.graph import onnx_file
from drlctl.runtime.models.graph.pooling import EMBEDDING, STEPS, append_pooling
from drlctl.runtime.models.graph.untouched import read_map_keys, wrap_onnx_model
from drlctl.runtime.models.spec.formats import IS_GENERATIVE
from drlctl.runtime.models.spec.options import ModelOptions, name_option
from drlctl.runtime.models.spec.preprocessing import MISSING, UnknownPreprocessing, read_preset
from drlctl.runtime.models.spec.settings import ASSUMED, OPTION, Settings, Source, merge
from drlctl.runtime.models.spec.zoo import IMAGES, SMALL_BATCH, ZOO, ModelSpec
from drlctl.runtime.transport.codecs.payload import check_fits
from drlctl.runtime.transport.codecs.raw import format_specs, make_tensor_spec

FINE_TUNING_RATE = 1e-3
"""Peak learning rate for a network that is trained already."""
HUB_FACTORY = f"{hub.__name__}:network"
_MEANING = (
    "prediction_type",
    "output",
    "scores",
    "classes",
    "boxes",
    "min_confidence",
    "max_overlap",
)
"""The settings that say what the outputs mean."""


class _Network(NamedTuple):
    """A user's network, which is an ONNX model or a factory.

    A factory is a function that makes a PyTorch module. For it, `model` is None.
    """

    published: list[Source]
    model: onnx.ModelProto | None = None
    factory: str | None = None
    arguments: dict[str, Any] | None = None
    pooling: tuple[str, ...] = ()
    metadata: dict[str, str] | None = None
    source_hash: str = ""
    folder: Path | None = None
    """The folder with its maker's configuration."""


class _Data(NamedTuple):
    """A user's examples. At most one of `arrays`, `sounds` and `has_images` is set."""

    source: str
    arrays: Arrays | None
    sounds: list[Path]
    has_images: bool


class _Inputs(NamedTuple):
    """A specification with its inputs, the settings that they imply, and one request's tensors."""

    spec: ModelSpec
    sources: list[Source]
    example: list[np.ndarray]


def add_spec(target: str, options: ModelOptions, named: ModelOptions | None = None) -> ModelSpec:
    """Make the specification of a trained network.

    Files of weights, graphs and examples are copied. For a hub model, it also raises the errors of
    `hub.fetch`.

    Args:
        target: An ONNX file, `package.module:factory`, or `hf://OWNER/NAME`.
        options: The options of `drlctl models add`.
        named: The options that the user has just given, if others are remembered. Only these must
            have an effect.

    Raises:
        InvalidModel: The network cannot be used.
        InvalidDataset: The data cannot be used.
        InvalidConfig: The options are invalid. It is an UnknownPreprocessing if the data or the
            options are for files, and their preprocessing is not known.
    """
    if sum(map(bool, (options.data, options.samples, options.example))) > 1:
        raise InvalidConfig("--data, --samples and --example exclude each other; give one of them")

    read_preset(options.settings)  # only as an early check
    network = _find_network(target, options)
    if network.model is None:
        # Fails early without torch.
        _import_torch("hub" if network.factory == HUB_FACTORY else "train")
    options = _add_implied_options(target, options)

    spec = _make_plain_spec(network, options)
    text_model = _find_text_model(spec, network)
    options = _tokenize_samples(options, text_model)
    data = _find_data(options, network)
    if options.epochs and not (options.data and data.has_images):
        raise InvalidConfig("--epochs needs labelled images; give them with --data")

    spec = apply_options(spec, options, name_target(target, options))
    spec, sources, example = _add_inputs(spec, network, data, options)
    if text_model is not None:
        spec = _add_tokenizer(spec, text_model)

    spec, sources = _add_meaning(spec, network, data, options, of_inputs=sources, example=example)
    settings, origins = merge(sources)
    spec = replace(
        spec,
        prediction_type=settings.prediction_type,
        classes=settings.classes or (),
        origins=origins,
    )
    if spec.images is not None:
        spec = _add_preprocessing(spec, sources, network, data, options)
    _check_all_used(spec, named or options)
    if options.variants:
        return spec
    if network.model is None:
        return add_default_variants(spec, *_import_torch().describe_layers(spec))
    precision = onnx_file.detect_precision(network.model)
    return add_default_variants(spec, *onnx_file.describe_layers(network.model), precision)


def _add_preprocessing(
    spec: ModelSpec, sources: list[Source], network: _Network, data: _Data, options: ModelOptions
) -> ModelSpec:
    """The specification with the preprocessing of its images, or for tensors if that is unknown."""
    own, channels = spec.own_inputs[0], spec.input.shape[1]
    preset = read_preset(options.settings)
    check_preset_fits(preset, own, channels)

    given = [Source(OPTION, options.settings), preset]
    known, _ = merge([*given, *sources])
    adapted = adapt_preprocessing(network.published, known)
    certain = [source for source in (*given, *adapted, *sources) if source.origin != ASSUMED]
    implied = imply_preprocessing(
        replace(merge(certain)[0], prediction_type=known.prediction_type, boxes=spec.reading.boxes)
    )
    missing = find_missing([*certain, *implied], own, channels)
    if missing and _wants_images(data, options):
        raise UnknownPreprocessing(spec.name, missing, _describe_published(network, missing))
    if missing:
        return _take_only_tensors(spec, missing)

    settings, origins = merge(
        [*given, *adapted, *certain, *implied, *sources, assume_framing(known)]
    )
    images = make_image_spec(settings, own, channels)
    # The size and the meaning were settled earlier, and keep their origins.
    origins = spec.origins | {name: origins[name] for name in IMAGE_SETTINGS}
    return replace(spec, images=images, origins=origins)


def _describe_published(network: _Network, missing: Sequence[str]) -> str:
    """What the configuration of an unknown image processor says about these settings."""
    published, _ = merge(network.published)
    values = {name: value for name in missing if (value := getattr(published, name))}
    if not values:
        return ""
    return f"if its image processor has no steps of its own, they are {format_options(values)}"


def _take_only_tensors(spec: ModelSpec, missing: Sequence[str]) -> ModelSpec:
    """The specification of a network for images whose requests are its own input."""
    (tensor,) = OwnInputs(spec).convert([np.zeros(spec.input.shape, np.uint8)])
    spec = replace(
        spec,
        input=make_tensor_spec(tensor),
        images=None,
        scale_pixels=False,
        origins=spec.origins | dict.fromkeys(missing, MISSING),
    )
    if spec.prediction_type != BOXES:
        return spec

    # Objects have their corners in an image.
    reading = Reading(outputs=tuple(range(len(spec.own_outputs))))
    return replace(spec, prediction_type=TENSORS, reading=reading, classes=())


def _add_implied_options(target: str, options: ModelOptions) -> ModelOptions:
    """Default to the input of a zoo architecture, and to cropping if images are resized."""
    if target in ZOO and not options.shape:
        options = replace(options, shape=ZOO[target].input.shape, dtype=ZOO[target].input.dtype)
    if options.settings.resize and not options.settings.fit:
        options = replace(options, settings=replace(options.settings, fit="crop"))
    return options


def _check_all_used(spec: ModelSpec, options: ModelOptions) -> None:
    """Raise InvalidConfig for an option that has no effect on this model."""
    images = spec.images or ImageSpec()
    own = spec.own_inputs[0]
    if read_preset(options.settings).settings != Settings() and not spec.takes_files:
        raise InvalidConfig(
            f"--preprocess {options.settings.preprocess} has no effect on the input {own}; leave it"
            " out"
        )

    # What a model needs, in words -> (the settings that need it, whether this model has it)
    needs = {
        "a sound as input": (("sampling_rate_hz", "standardise"), spec.sampling_rate_hz > 0),
        "a crop to a smaller input": (
            ("resize",),
            images.fit in CROPPING_FITS and images.resize >= min(spec.input.shape[2:], default=0),
        ),
        "--fit letterbox or pad": (("padding",), images.fit in ("letterbox", "pad")),
        "colour images": (("colours",), spec.input.shape[1:2] == (3,)),
        "an input of floats": (("scale", "mean", "std"), own.dtype != "uint8"),
        "--prediction-type class or labels": (("scores",), spec.prediction_type in (CLASS, LABELS)),
        "a prediction with classes": (
            ("classes",),
            spec.prediction_type not in ("embedding", TENSORS),
        ),
        "--prediction-type boxes": (
            ("boxes", "min_confidence", "max_overlap"),
            spec.prediction_type == BOXES,
        ),
    }
    for need, (names, is_met) in needs.items():
        for name in names:
            if not is_met and getattr(options.settings, name) is not None:
                raise InvalidConfig(
                    f"{name_option(name)} has no effect, because it needs {need}; leave it out"
                )

    typical = {name: each.shape for name, each in spec.inputs.items()}
    given = {name: each.shape for name, each in options.further_inputs.items()}
    # The shape of an image is not compared, because --input may have the channels last.
    given |= {next(iter(typical)): options.shape} if options.shape and spec.images is None else {}
    if any(typical.get(name) != shape for name, shape in given.items()):
        raise InvalidConfig(
            f"--input has {given}, but the network and its data have {typical}; leave it out"
        )
    if options.dtype not in ("float32", own.dtype):
        raise InvalidConfig(
            f"--dtype is {options.dtype}, but the network and its data have {own.dtype}; leave it"
            " out"
        )


def _find_network(target: str, options: ModelOptions) -> _Network:
    """Find the network that the target names: on the hub, in a file, in the zoo, or a factory."""
    path = Path(target)
    folder = find_config_folder(path)
    if target.startswith(hub.SCHEME):
        folder, file = hub.fetch(target)
        if file is None:
            pooling = _find_pooling(folder, options)
            arguments = {"folder": str(folder), "is_pooled": bool(pooling)}
            return _Network(
                read_published_settings(folder, {}),
                factory=HUB_FACTORY,
                arguments=arguments,
                pooling=pooling,
                folder=folder,
            )
        path = file

    if path.is_file():
        return _read_onnx_network(path, folder, options)
    if target in ZOO:
        return _Network([], factory=ZOO[target].factory, arguments=ZOO[target].arguments)
    if not target.rpartition(":")[0]:
        raise InvalidConfig(
            f"there is no ONNX file {target!r}; give the path of one, {hub.SCHEME}OWNER/NAME,"
            f" package.module:factory, or one of {', '.join(ZOO)}"
        )
    return _Network([], factory=target)


def _read_onnx_network(path: Path, folder: Path, options: ModelOptions) -> _Network:
    """Read an ONNX file, with the settings that are published in it and in `folder`."""
    if options.weights:
        raise InvalidConfig("--weights is for a factory; an ONNX file contains its weights")

    model = onnx_file.read_graph(path)
    if options.settings.boxes or options.settings.prediction_type == BOXES:
        onnx_file.fix_size_input(model)

    outputs = [value.name for value in model.graph.output]
    returns_tokens = outputs[:1] in ([hub.TOKENS], ["token_embeddings"])
    if returns_tokens and EMBEDDING not in outputs:
        pooling = _find_pooling(folder, options)
        if pooling:
            append_pooling(model.graph, pooling)

    metadata = {entry.key: entry.value for entry in model.metadata_props}
    published = read_published_settings(folder, metadata)
    labels = Source(GRAPH, Settings(classes=onnx_file.read_class_labels(model) or None))
    return _Network(
        [labels, *published],
        model=model,
        metadata=select_metadata(metadata),
        source_hash=hash_source(path),
        folder=folder,
    )


def _find_pooling(folder: Path, options: ModelOptions) -> tuple[str, ...]:
    """The maker's pooling, unless the user wants another prediction than an embedding."""
    if options.settings.prediction_type in (None, "embedding"):
        return read_pooling(folder, STEPS)
    return ()


def _find_data(options: ModelOptions, network: _Network) -> _Data:
    source = options.example or options.data or options.samples
    if options.example or is_array_file(source):
        if network.model is None:
            names = []
        else:
            names = [value.name for value in onnx_file.list_inputs(network.model)]
        return _Data(source, read_arrays(Path(source), names), [], has_images=False)
    if source and source not in BUILT_IN:
        check_exists(Path(source))

    sounds = find_sounds(Path(source), "**/*") if source else []
    return _Data(source, None, sounds, has_images=bool(source) and not sounds)


def _make_plain_spec(network: _Network, options: ModelOptions) -> ModelSpec:
    """The specification without its name, its data, its inputs and the meaning of its outputs."""
    return ModelSpec(
        name="network",
        factory=network.factory,
        arguments=network.arguments or {},
        graph=import_file(network.model.SerializeToString(deterministic=True), ".onnx")
        if network.model is not None
        else None,
        input=make_tensor_spec(np.empty(0)),  # a placeholder until `_add_inputs`
        variants=("fp32",),
        pooling=network.pooling,
        source_hash=network.source_hash,
        metadata=network.metadata or {},
        has_exits=options.has_exits,
        fit=replace(
            IMAGES, epochs=options.epochs, batch_size=SMALL_BATCH, learning_rate=FINE_TUNING_RATE
        ),
    )


def _import_torch(extra: str = "train") -> ModuleType:
    """The module `torch_network`. Raises MissingExtra."""
    with needs_extra(extra, "this network"):
        from drlctl.runtime.models.added import torch_network
    return torch_network


# ----------------------------------------------------------------
# Inputs


def _find_text_model(spec: ModelSpec, network: _Network) -> texts.TextModel | None:
    if network.folder is None:
        return None
    if network.model is not None:
        inputs = tuple(map(onnx_file.read_tensor_type, onnx_file.list_inputs(network.model)))
        return texts.find_graph_tokenizer(network.folder, inputs)

    tokenizer = hub.load_tokenizer(network.folder)
    if tokenizer is None:
        return None
    return texts.adopt_tokenizer(
        network.folder, tokenizer, _import_torch().list_argument_names(spec)
    )


def _tokenize_samples(options: ModelOptions, model: texts.TextModel | None) -> ModelOptions:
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


def _add_tokenizer(spec: ModelSpec, model: texts.TextModel) -> ModelSpec:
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


def _add_inputs(spec: ModelSpec, network: _Network, data: _Data, options: ModelOptions) -> _Inputs:
    """The specification with its inputs, which are arrays, images, sounds or other tensors."""
    preset = read_preset(options.settings)
    known, _ = merge([Source(OPTION, options.settings), preset, *network.published])
    # Published settings only suggest images, and count if there are no data.
    wants_images = _wants_images(data, options)
    if wants_images and (data.arrays or data.sounds):
        raise InvalidConfig(
            f"options for images have no effect on {data.source}; give images as data, or leave"
            " these options out"
        )

    may_take_images = wants_images or (not data.source and _sets_any(known, IMAGE_SETTINGS))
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


def _wants_images(data: _Data, options: ModelOptions) -> bool:
    """Whether the user's data or options demand that the model takes images."""
    given, _ = merge([Source(OPTION, options.settings), read_preset(options.settings)])
    is_detector = given.prediction_type == BOXES and not data.source
    return data.has_images or is_detector or _sets_any(given, (*IMAGE_SETTINGS, "boxes"))


def _adapt_to_arrays(spec: ModelSpec, arrays: Arrays, file: Path, options: ModelOptions) -> _Inputs:
    example = [np.asarray(column[0]) for column in split_by_example(arrays, spec.own_inputs, file)]
    if options.example:
        spec = replace(spec, example=import_file(file.read_bytes(), file.suffix))
    if len(example) > 1:
        spec = replace(spec, input_name=spec.own_inputs[0].name)
    return _add_typical(spec, [make_tensor_spec(tensor) for tensor in example], [])._replace(
        example=example
    )


def _adapt_to_images(spec: ModelSpec, known: Settings, options: ModelOptions) -> _Inputs:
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
) -> _Inputs:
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


def _add_typical(spec: ModelSpec, inputs: list[TensorSpec], sources: list[Source]) -> _Inputs:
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
    return _Inputs(spec, sources, draw_examples(inputs, 1, np.random.default_rng(0)).inputs(0))


def _find_own_inputs(
    spec: ModelSpec,
    network: _Network,
    data: _Data,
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
        arguments = _import_torch().list_argument_names(spec)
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
        names = _import_torch().list_token_inputs(spec)
        if {"input_ids", "attention_mask"} <= set(names):
            arrays = dict.fromkeys(names, np.ones((1, OTHER_LENGTH), np.int64))
    return infer_module_inputs(arrays, options, image)


def _sets_any(settings: Settings, names: Sequence[str]) -> bool:
    return any(getattr(settings, name) is not None for name in names)


# ----------------------------------------------------------------
# Outputs


def _add_meaning(
    spec: ModelSpec,
    network: _Network,
    data: _Data,
    options: ModelOptions,
    *,
    of_inputs: list[Source],
    example: list[np.ndarray],
) -> tuple[ModelSpec, list[Source]]:
    """The specification with its outputs and how they are read, and all settings by precedence."""
    types, trial_run = _try_network(spec, network, example)
    given = Source(OPTION, options.settings)
    implied = Source(OWN_DATA, Settings(classes=_get_output_names(data)))
    declared = merge(network.published)[0].classes
    if (
        _are_names(declared)
        and implied.settings.classes not in (None, declared)
        and not given.settings.classes
    ):
        raise InvalidDataset(
            f"`classes` in {data.source} differ from the network's own, {reprlib.repr(declared)};"
            " number the labels in that order and leave `classes` out, or rename the outputs with"
            " --classes"
        )

    warnings: tuple[str, ...] = ()
    if EMBEDDING in trial_run.outputs and not spec.has_labels:
        # An embedding has no classes, so this source takes the place of the data file's.
        implied = Source("its maker", Settings(prediction_type="embedding", output=EMBEDDING))
    elif (
        hub.TOKENS in trial_run.outputs
        and spec.input.dtype == "int64"
        and given.settings.prediction_type != TENSORS
    ):
        warnings = (
            (
                "no output is a sentence embedding, because the model comes without modules.json,"
                " which declares the pooling; add it from the repository of its maker"
            ),
        )

    try:
        sources, reading = find_meaning(given, [implied, *network.published], trial_run)
    except InvalidInput as exc:
        # The published settings may be wrong for these outputs, so try again without those that
        # give a meaning.
        described = [
            source.origin for source in network.published if _sets_any(source.settings, _MEANING)
        ]
        if not described:
            raise
        others = [
            Source(origin, replace(settings, **dict.fromkeys(_MEANING)))
            for origin, settings in network.published
        ]
        sources, reading = find_meaning(given, [implied, *others], trial_run)
        warnings = (f"what {described[0]} says about the outputs is not used, because {exc}",)

    sources = [
        *of_inputs,
        *_infer_folder_classes(spec, data, sources, trial_run, reading),
        *sources,
    ]
    if spec.has_exits and merge(sources)[0].prediction_type != CLASS:
        raise InvalidModel(
            "exits must return classes; give --prediction-type class, or leave out --exits"
        )

    own_outputs = types[-1:] if spec.has_exits else types
    return replace(spec, own_outputs=own_outputs, reading=reading, warnings=warnings), sources


def _get_output_names(data: _Data) -> tuple[str, ...] | None:
    """The classes in a file of arrays. A table's labels do not tell the order of the outputs."""
    if data.arrays is None or data.arrays.features is not None:
        return None
    return data.arrays.classes or None


def _try_network(
    spec: ModelSpec, network: _Network, example: list[np.ndarray]
) -> tuple[tuple[TensorType, ...], TrialRun]:
    """The types of the network's outputs, and its trial run.

    For a network with exits, the trial run has only the last exit.
    """
    inputs = OwnInputs(spec).convert(example)
    if network.model is None:
        outputs, last = _import_torch().try_module(spec, inputs)
        types = tuple(
            TensorType(name=name, dtype=make_tensor_spec(tensor).dtype, shape=tensor.shape)
            for name, tensor in outputs.items()
        )
    else:
        declared = map(
            onnx_file.read_tensor_type, onnx_file.replace_maps(network.model).graph.output
        )
        map_keys = read_map_keys(network.model)
        types = tuple(replace(own, map_keys=map_keys.get(own.name, ())) for own in declared)
        outputs = wrap_onnx_model(network.model, Path(str(spec.graph)).read_bytes())(inputs)
        last = onnx_file.find_last_operators(network.model)

    for tensors in (example, list(outputs.values())):
        check_fits(tensors)
    if spec.has_exits:
        kinds = {
            (tensor.shape, last.get(name) in ("Softmax", "Sigmoid"))
            for name, tensor in outputs.items()
        }
        if len(outputs) < 2 or len(kinds) > 1:
            shapes = ", ".join(f"{name} {list(tensor.shape)}" for name, tensor in outputs.items())
            raise InvalidModel(
                "--exits needs several outputs of one shape, all with a softmax or all without;"
                f" got {shapes}"
            )
        outputs = dict([outputs.popitem()])  # only the last exit

    size = (spec.input.shape[2], spec.input.shape[3]) if spec.images is not None else None
    return types, TrialRun(outputs, last, size, spec.has_labels)


def _infer_folder_classes(
    spec: ModelSpec, data: _Data, sources: list[Source], trial_run: TrialRun, reading: Reading
) -> list[Source]:
    """Infer the names of the outputs from labelled folders.

    They are assumed only if neither the user nor the maker has given names.

    Folders with numbers as names stand for the outputs with these numbers. Others are the outputs
    in alphabetical order.
    """
    folders = _list_label_names(spec, data)
    if not folders:
        return []

    known, origins = merge(sources)
    count = reading.expand_scores(list(trial_run.outputs.values())[reading.outputs[0]]).size
    if all(name.isdecimal() and int(name) < count for name in folders):
        if known.classes:
            return []
        return [Source(ASSUMED, Settings(classes=tuple(map(str, range(count)))))]
    if known.classes and (
        origins["classes"] == OPTION
        or _are_names(known.classes)
        or set(folders) <= set(known.classes)
    ):
        return []
    if len(folders) != count and data.arrays is None:  # the classes may have subfolders
        folders = tuple(sorted({name.partition("/")[0] for name in folders}))
    if len(folders) != count:
        raise InvalidModel(
            f"the network has {count} outputs, but {data.source} has {len(folders)} classes; name"
            " the outputs with --classes, use the data without labels (--samples), or train a"
            " new last layer with `drlctl models build`"
        )
    return [Source(ASSUMED, Settings(classes=folders))]


def _list_label_names(spec: ModelSpec, data: _Data) -> tuple[str, ...]:
    """The sorted names of the user's class folders, or of the labels in a table."""
    if not spec.has_labels or data.source in BUILT_IN:
        return ()
    if data.arrays is not None:
        return data.arrays.classes if data.arrays.features else ()
    if not data.sounds:
        check_labelled(Path(data.source))
    return list_images(Path(data.source), find_sounds if data.sounds else find_images)[0]


def _are_names(classes: Sequence[str] | None) -> bool:
    """Whether the classes have real names.

    Converters write mere numbers when they know no names.
    """
    return not all(map(str.isdecimal, classes or ()))
