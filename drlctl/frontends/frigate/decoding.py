"""The objects that Frigate finds in the outputs of its five types of ONNX models.

They are returned as the rows of runtime/inference/boxes.py.

Source: frigate/util/model.py and frigate/detectors/plugins/onnx.py of Frigate 0.18.

drlctl replaces Frigate's own detector, so it copies Frigate's thresholds and its way of removing
duplicates. A row is x1, y1, x2, y2, class, confidence.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import Reading
from drlctl.runtime.errors import InvalidModel, describe_unknown_name
from drlctl.runtime.inference.boxes import Size, drop_duplicates, find_objects

MIN_CONFIDENCE = MAX_OVERLAP = 0.4
LAYOUTS_OF_TYPE = {
    "yologeneric": ("yolov8", "yolov8-rows", "yolov7"),
    "yolox": ("yolox",),
    "yolonas": ("yolo-nas",),
    "dfine": ("torchvision",),
    "rfdetr": ("detr", "rt-detr"),
}
"""Frigate's `model_type` -> its layouts in runtime/inference/boxes.py, the default first."""


def decode_outputs(outputs: Sequence[np.ndarray], model_type: str, size: Size) -> np.ndarray:
    """The objects in a file's outputs.

    Raises InvalidModel for an unknown type, and ValueError for other outputs.
    """
    if model_type not in LAYOUTS_OF_TYPE:
        raise InvalidModel(describe_unknown_name("model_type", model_type, LAYOUTS_OF_TYPE))
    layout = LAYOUTS_OF_TYPE[model_type][0]
    if model_type == "rfdetr":  # Frigate reads it as a DETR whose first class means no object
        boxes, logits, *_ = outputs
        outputs = [np.roll(logits, -1, axis=-1), boxes]
    elif model_type == "dfine":
        labels, boxes, scores = outputs
        outputs = [boxes, labels, scores]
    elif model_type == "yologeneric" and len(outputs) > 1:
        layout = "yolov7"
    elif model_type == "yologeneric" and outputs[0].shape[-2] >= outputs[0].shape[-1] > 4:
        layout = "yolov8-rows"  # [boxes, 4 + classes], because the boxes are the longer axis

    reading = Reading(outputs=tuple(range(len(outputs))), boxes=layout)
    return select_objects(find_objects(outputs, reading, size, with_duplicates=True), layout, size)


def read_objects(
    outputs: Sequence[np.ndarray], manifest: Manifest, model_type: str, size: Size
) -> np.ndarray:
    """The objects that Frigate would find in the outputs of a drlctl model, for a frame of `size`.

    If the model is not of `model_type`, the objects that drlctl's own decoding finds.
    """
    height, width = size
    frame = manifest.frame
    layout = manifest.reading.boxes
    is_of_type = layout in LAYOUTS_OF_TYPE.get(model_type, ())
    if is_of_type and model_type == "rfdetr":  # Frigate computes other scores than its maker
        logits, boxes = (outputs[index] for index in manifest.reading.outputs)
        found = decode_outputs([boxes, logits], model_type, frame[:2])
        found[:, :4] = frame.to_image(found[:, :4], width, height, clip=False)
        return found

    found = find_objects(outputs, manifest.reading, frame[:2], with_duplicates=is_of_type)
    found[:, :4] = frame.to_image(found[:, :4], width, height, clip=not is_of_type)
    return select_objects(found, layout, size) if is_of_type else found


def select_objects(candidates: np.ndarray, layout: str, size: Size) -> np.ndarray:
    """The candidates [N, 6] that Frigate keeps. The most likely one must come first."""
    found = candidates[candidates[:, 5] > MIN_CONFIDENCE].astype(np.float64)
    if layout == "yolo-nas":
        return found
    if layout == "yolov7":
        found[:, :2] = np.maximum(found[:, :2], 0)
        found[:, 2:4] = np.minimum(found[:, 2:4], size[::-1])

    # Frigate ignores the classes, and gives OpenCV the second corner in place of the size. So six
    # columns in front have the boxes as OpenCV sees them, all of class 0. They are cut off
    # afterwards.
    compared = np.column_stack(
        [found[:, :2], found[:, :2] + found[:, 2:4], np.zeros((len(found), 2))]
    )
    return drop_duplicates(np.hstack([compared, found]), MAX_OVERLAP)[:, 6:]
