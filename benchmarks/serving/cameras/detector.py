"""YOLOX in plain ONNX Runtime, whose objects are the reference of every score."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import onnxruntime

from drlctl.runtime.artifacts.reading import Reading
from drlctl.runtime.inference.boxes import find_objects, list_yolo_cells
from drlctl.runtime.media.images import Frame, ImageSpec

INPUT = Frame(384, 640, ImageSpec(fit="pad", padding=114, interpolation="opencv"))
"""YOLOX's own preprocessing, at a size that suits wide cameras."""
READING = Reading(boxes="yolox", min_confidence=0.25, max_overlap=0.45)


def write_resized(source: Path, target: Path) -> None:
    """Declare the input's size. The network is fully convolutional, so no weight changes."""
    model = onnx.load(source)
    del model.graph.value_info[:]
    height, width = model.graph.input[0].type.tensor_type.shape.dim[2:]
    height.dim_value, width.dim_value = INPUT.height, INPUT.width
    num_cells = len(list_yolo_cells((INPUT.height, INPUT.width)))
    model.graph.output[0].type.tensor_type.shape.dim[1].dim_value = num_cells
    onnx.save(model, target)


def fit_input(pixels: np.ndarray) -> np.ndarray:
    """A frame at the size of the network's input, uint8 [height, width, 3]."""
    return np.asarray(INPUT.fit(pixels))


class Detector:
    """The file of `write_resized`, on one thread."""

    def __init__(self, file: Path) -> None:
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(file, options)

    def detect(self, fitted: np.ndarray, frame_size: tuple[int, int]) -> np.ndarray:
        """The objects [N, 6] in the result of `fit_input`, in pixels of a frame of this size."""
        blue_first = fitted[None, :, :, ::-1].transpose(0, 3, 1, 2).astype(np.float32, order="C")
        outputs = self._session.run(None, {self._session.get_inputs()[0].name: blue_first})
        objects = find_objects(outputs, READING, (INPUT.height, INPUT.width))
        objects[:, :4] = INPUT.to_image(objects[:, :4], *frame_size)
        return objects
