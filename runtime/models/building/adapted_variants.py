"""Variants with an input of their own: the same graph at a lower resolution, or another model.

Requests and responses keep the full model's signature. Nodes convert the input
(runtime/inference/own_inputs.py), and operators at the end of the graph convert the outputs. All
functions raise InvalidModel if that is impossible, and the errors of ONNX Runtime.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from pathlib import Path

import numpy as np
import onnx
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.artifacts.manifest import Manifest, VariantInput
from drlctl.runtime.artifacts.reading import BOXES, CLASS, LOGITS, TENSORS
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.inference.boxes import Size, list_yolo_cells
from drlctl.runtime.inference.own_inputs import OwnInputs, is_channels_last
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.graph.basics import append_node
from drlctl.runtime.models.graph.onnx_file import (
    read_graph,
    record_shapes,
    replace_maps,
    simplified,
)
from drlctl.runtime.models.graph.staged_graph import StagedGraph, read_tensor_spec
from drlctl.runtime.models.spec.zoo import OtherModel
from drlctl.runtime.transport.codecs.raw import format_specs

COORDINATE_AXES = {"yolov8": -2, "yolov8-rows": -1, "yolov5": -1, "yolox": -1, "rows": -1}
"""Layouts of boxes with one table -> its axis that begins with four coordinates.

Zeros along the other axis are no objects.
"""
RELATIVE_LAYOUTS = ("detr", "rt-detr", "ultralytics-rt-detr", "ssd", "tensorflow")
"""Layouts whose coordinates do not depend on the resolution."""
STRIDE = 32
"""Detectors join feature maps of several strides, so their sides must be multiples of this."""


def lower_resolution(
    graph: StagedGraph, manifest: Manifest, side: int, examples: Examples
) -> tuple[StagedGraph, VariantInput]:
    """Adapt the graph to images whose longer side has the length `side`.

    Its weights, cuts and exits stay the same. A detector's shorter side is rounded to its stride,
    which stretches the image a little.
    """
    if manifest.images is None or not manifest.own_inputs:
        raise InvalidModel("the model is not an added network for images")
    scale = side / max(manifest.frame[:2])
    is_strided = all(length % STRIDE == 0 for length in (*manifest.frame[:2], side))
    step = STRIDE if manifest.is_detector and is_strided else 1
    height, width = (step * max(1, round(scale * length / step)) for length in manifest.frame[:2])
    channels = manifest.input.shape[1]
    (own,) = manifest.own_inputs
    shape = (1, height, width, channels) if is_channels_last(own) else (1, channels, height, width)
    images = replace(
        manifest.images, resize=round(scale * manifest.images.resize), interpolation="draft"
    )
    preprocessing = VariantInput(
        (replace(own, shape=shape),),
        images,
        replace(manifest.input, shape=(1, channels, height, width)),
        is_stretched=step > 1 and height * manifest.frame.width != width * manifest.frame.height,
    )
    model = deepcopy(graph.model)
    for value in (*model.graph.input, *model.graph.output):
        value.type.tensor_type.ClearField("shape")

    try:
        model = record_shapes(model, _prepare_example(manifest, preprocessing, examples))
    except Exception as exc:  # the exceptions of ONNX Runtime have no common base
        raise InvalidModel(
            "the graph fixes the size of its input, which an export with dynamic axes would not"
        ) from exc

    _restore_coordinates(model, manifest, preprocessing)
    names = {
        old.name: new.name
        for old, new in zip(graph.model.graph.output, model.graph.output, strict=True)
    }
    exits = [[names[name] for name in outputs] for outputs in graph.exit_outputs]
    _check_outputs(
        model.graph.output,
        [read_tensor_spec(value, value.name) for value in graph.model.graph.output],
    )
    return StagedGraph(model, graph.cuts, exits, graph.exit_ends, model.graph.input), preprocessing


def adapt_other_model(
    other: OtherModel, manifest: Manifest, examples: Examples
) -> tuple[onnx.ModelProto, VariantInput | None]:
    """The graph of another model, with the outputs of the manifest's model."""
    preprocessing = _choose_preprocessing(other.preprocessing, manifest)
    if other.classes != manifest.classes and sorted(other.classes) == sorted(manifest.classes):
        raise InvalidModel("its classes are in another order")
    if (other.reading.boxes, other.reading.outputs) != (
        manifest.reading.boxes,
        manifest.reading.outputs,
    ):
        raise InvalidModel("its outputs have another layout")

    model = simplified(replace_maps(read_graph(Path(other.graph))))
    if other.reading.scores != manifest.reading.scores:
        if manifest.prediction_type != CLASS or manifest.reading.is_binary:
            raise InvalidModel(
                f"it returns {other.reading.scores}, but the full model {manifest.reading.scores}"
            )
        scores = model.graph.output[manifest.reading.outputs[0]]
        scores.name = append_node(
            model, "Softmax" if other.reading.scores == LOGITS else "Log", scores.name
        )

    shaped = record_shapes(model, _prepare_example(manifest, preprocessing, examples))
    if preprocessing is not None:  # it gets inputs of only this shape
        _restore_coordinates(shaped, manifest, preprocessing)
        model = shaped

    _check_outputs(shaped.graph.output, manifest.variants[manifest.full_variant].outputs[-1])
    return model, preprocessing


def _choose_preprocessing(own: VariantInput, manifest: Manifest) -> VariantInput | None:
    """Another model's preprocessing of images.

    The result is None if it takes the same tensors as the full model.
    """
    if own.images is None or manifest.images is None:
        got, expected = (
            ", ".join(map(str, types)) for types in (own.own_inputs, manifest.own_inputs)
        )
        if got != expected or own.images or manifest.images:
            raise InvalidModel(
                f"its input {got} is not of the same kind as the full model's {expected}"
            )
        return None

    height, width = own.input.shape[2:]
    if manifest.prediction_type not in (BOXES, "map", TENSORS):
        return own

    # Positions are mapped back with the full model's frame, so both must show the same part of the
    # image.
    if height * manifest.frame.width != width * manifest.frame.height:
        raise InvalidModel("its input has another aspect ratio")

    resize = round(manifest.images.resize * width / manifest.frame.width)
    return replace(own, images=replace(own.images, fit=manifest.images.fit, resize=resize))


def _prepare_example(
    manifest: Manifest, preprocessing: VariantInput | None, examples: Examples
) -> Sequence[np.ndarray]:
    own = OwnInputs(preprocessing or manifest)
    return own.convert([own.resize(examples.inputs(0)[0])] if preprocessing else examples.inputs(0))


def _restore_coordinates(
    model: onnx.ModelProto, manifest: Manifest, preprocessing: VariantInput
) -> None:
    """Scale a detector's boxes to the full model's input.

    Empty candidates are added until there are as many as the full model has.
    """
    layout = manifest.reading.boxes
    if (
        preprocessing.input == manifest.input
        or manifest.prediction_type not in (BOXES, TENSORS)
        or layout in RELATIVE_LAYOUTS
    ):
        return
    if layout not in COORDINATE_AXES:
        raise InvalidModel("its outputs may have coordinates that cannot be scaled")

    (index,) = manifest.reading.outputs
    table = model.graph.output[index]
    found = read_tensor_spec(table, table.name)
    axis = COORDINATE_AXES[layout]
    candidate_axis = -1 if axis == -2 else -2
    expected = manifest.variants[manifest.full_variant].outputs[-1][index]
    pads = np.zeros(2 * len(found.shape), np.int64)  # the last half is for the ends of the axes
    pads[candidate_axis] = max(0, expected.shape[candidate_axis] - found.shape[candidate_axis])
    model.graph.value_info.append(table)

    full_size = manifest.frame.height, manifest.frame.width
    size = preprocessing.input.shape[2], preprocessing.input.shape[3]
    if layout == "yolox":
        scaled = _move_to_full_grid(model, table.name, found, size, full_size)
    else:
        gains = np.ones(found.shape[axis], found.dtype)
        gains[:4] = np.tile(np.divide(full_size, size)[::-1], 2)
        scaled = append_node(model, "Mul", table.name, np.expand_dims(gains, candidate_axis))

    table.name = append_node(model, "Pad", scaled, pads)
    table.type.tensor_type.shape.dim[candidate_axis].dim_value += pads[candidate_axis]


def _move_to_full_grid(
    model: onnx.ModelProto, table: str, found: TensorSpec, size: Size, full_size: Size
) -> str:
    """Make each of YOLOX's boxes relative to the cell that its row has at the full size.

    A row has the centre's offset from its cell, and the logarithm of the size, both in strides.
    """
    cells = list_yolo_cells(size)
    full_cells = list_yolo_cells(full_size)[: len(cells)]
    if len(cells) != found.shape[-2] or len(full_cells) < len(cells):
        raise InvalidModel(f"its {found.shape[-2]} boxes do not fit the grids of a smaller YOLOX")

    gains = cells[:, 2:] / full_cells[:, 2:] * np.divide(full_size, size)[::-1]
    factors = np.hstack([gains, np.ones_like(gains)])
    shifts = np.hstack([cells[:, :2] * gains - full_cells[:, :2], np.log(gains)])

    def select_columns(start: int, stop: int) -> str:
        return append_node(model, "Gather", table, np.arange(start, stop), axis=-1)

    scaled = append_node(model, "Mul", select_columns(0, 4), factors.astype(found.dtype))
    boxes = append_node(model, "Add", scaled, shifts.astype(found.dtype))
    return append_node(model, "Concat", boxes, select_columns(4, found.shape[-1]), axis=-1)


def _check_outputs(outputs: Sequence[onnx.ValueInfoProto], expected: Sequence[TensorSpec]) -> None:
    found = [read_tensor_spec(value, value.name) for value in outputs]
    if found != list(expected):
        raise InvalidModel(
            f"it returns {format_specs(found)}, but the full model {format_specs(expected)}"
        )
