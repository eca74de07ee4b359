"""Runs a network once, and adds the meaning of its outputs to its specification."""

from __future__ import annotations

import reprlib
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.reading import CLASS, TENSORS, Reading
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.errors import InvalidDataset, InvalidInput, InvalidModel
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.media.images import find_images
from drlctl.runtime.models.added import hub
from drlctl.runtime.models.added.given import (
    GivenData,
    GivenNetwork,
    import_torch,
    sets_any,
)
from drlctl.runtime.models.added.meaning import TrialRun, find_meaning
from drlctl.runtime.models.datasets import OWN_DATA, check_labelled
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.datasets.folder import list_images
from drlctl.runtime.models.datasets.sounds import find_sounds
from drlctl.runtime.models.graph import onnx_file
from drlctl.runtime.models.graph.pooling import EMBEDDING
from drlctl.runtime.models.graph.untouched import read_map_keys, wrap_onnx_model
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import ASSUMED, OPTION, Settings, Source, merge
from drlctl.runtime.models.spec.zoo import ModelSpec
from drlctl.runtime.transport.codecs.payload import check_fits
from drlctl.runtime.transport.codecs.raw import make_tensor_spec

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


def add_meaning(
    spec: ModelSpec,
    network: GivenNetwork,
    data: GivenData,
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
            source.origin for source in network.published if sets_any(source.settings, _MEANING)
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


def _get_output_names(data: GivenData) -> tuple[str, ...] | None:
    """The classes in a file of arrays. A table's labels do not tell the order of the outputs."""
    if data.arrays is None or data.arrays.features is not None:
        return None
    return data.arrays.classes or None


def _try_network(
    spec: ModelSpec, network: GivenNetwork, example: list[np.ndarray]
) -> tuple[tuple[TensorType, ...], TrialRun]:
    """The types of the network's outputs, and its trial run.

    For a network with exits, the trial run has only the last exit.
    """
    inputs = OwnInputs(spec).convert(example)
    if network.model is None:
        outputs, last = import_torch().try_module(spec, inputs)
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
    spec: ModelSpec, data: GivenData, sources: list[Source], trial_run: TrialRun, reading: Reading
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


def _list_label_names(spec: ModelSpec, data: GivenData) -> tuple[str, ...]:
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
