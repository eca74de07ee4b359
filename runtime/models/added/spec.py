"""Makes the specification of a user's trained network.

It draws on the options, on what the network's maker has published, and on one run.

`drlctl models add` calls `add_spec`, and builds the model from the result. The steps are:
    1. Find the network, and the settings that its maker has published (given.py).
    2. Find the user's examples: images, sounds, texts or arrays.
    3. Work out the network's inputs, and the shapes of a typical request (spec_inputs.py).
    4. Run the network once, and work out what its outputs mean (spec_outputs.py).
    5. Complete the preprocessing of images. If a part is unknown, the model takes only tensors.
    6. Refuse options without an effect, and choose the variants (default_variants.py).

Settings travel as lists of `Source`, in which the first source with a value wins. An ONNX file
needs no torch. A network's own inputs are the tensors that it takes itself. A request may differ
from them: its image is still to be normalised. `Settings.fit` says how an image gets the input's
size, whereas `ModelSpec.fit` has the settings of training.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS, TENSORS, Reading
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.media.images import CROPPING_FITS, ImageSpec
from drlctl.runtime.models.added.default_variants import add_default_variants
from drlctl.runtime.models.added.description import format_options
from drlctl.runtime.models.added.given import (
    HUB_FACTORY,
    GivenData,
    GivenNetwork,
    find_data,
    find_network,
    import_torch,
)
from drlctl.runtime.models.added.imported_files import apply_options, import_file
from drlctl.runtime.models.added.inputs import (
    IMAGE_SETTINGS,
    adapt_preprocessing,
    assume_framing,
    check_preset_fits,
    find_missing,
    imply_preprocessing,
    make_image_spec,
)
from drlctl.runtime.models.added.sources import name_target
from drlctl.runtime.models.added.spec_inputs import (
    add_inputs,
    add_tokenizer,
    asks_for_images,
    find_text_model,
    tokenize_samples,
)
from drlctl.runtime.models.added.spec_outputs import add_meaning
from drlctl.runtime.models.graph import onnx_file
from drlctl.runtime.models.spec.options import ModelOptions, name_option
from drlctl.runtime.models.spec.preprocessing import MISSING, UnknownPreprocessing, read_preset
from drlctl.runtime.models.spec.settings import ASSUMED, OPTION, Settings, Source, merge
from drlctl.runtime.models.spec.zoo import IMAGES, SMALL_BATCH, ZOO, ModelSpec
from drlctl.runtime.transport.codecs.raw import make_tensor_spec

FINE_TUNING_RATE = 1e-3
"""Peak learning rate for a network that is trained already."""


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
    network = find_network(target, options)
    if network.model is None:
        # Fails early without torch.
        import_torch("hub" if network.factory == HUB_FACTORY else "train")
    options = _add_implied_options(target, options)

    spec = _make_plain_spec(network, options)
    text_model = find_text_model(spec, network)
    options = tokenize_samples(options, text_model)
    data = find_data(options, network)
    if options.epochs and not (options.data and data.has_images):
        raise InvalidConfig("--epochs needs labelled images; give them with --data")

    spec = apply_options(spec, options, name_target(target, options))
    spec, sources, example = add_inputs(spec, network, data, options)
    if text_model is not None:
        spec = add_tokenizer(spec, text_model)

    spec, sources = add_meaning(spec, network, data, options, of_inputs=sources, example=example)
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
        return add_default_variants(spec, *import_torch().describe_layers(spec))
    precision = onnx_file.detect_precision(network.model)
    return add_default_variants(spec, *onnx_file.describe_layers(network.model), precision)


def _add_preprocessing(
    spec: ModelSpec,
    sources: list[Source],
    network: GivenNetwork,
    data: GivenData,
    options: ModelOptions,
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
    if missing and asks_for_images(data, options):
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


def _describe_published(network: GivenNetwork, missing: Sequence[str]) -> str:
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


def _make_plain_spec(network: GivenNetwork, options: ModelOptions) -> ModelSpec:
    """The specification without its name, its data, its inputs and the meaning of its outputs."""
    return ModelSpec(
        name="network",
        factory=network.factory,
        arguments=network.arguments or {},
        graph=import_file(network.model.SerializeToString(deterministic=True), ".onnx")
        if network.model is not None
        else None,
        input=make_tensor_spec(np.empty(0)),  # a placeholder until `add_inputs`
        variants=("fp32",),
        pooling=network.pooling,
        source_hash=network.source_hash,
        metadata=network.metadata or {},
        has_exits=options.has_exits,
        fit=replace(
            IMAGES, epochs=options.epochs, batch_size=SMALL_BATCH, learning_rate=FINE_TUNING_RATE
        ),
    )
