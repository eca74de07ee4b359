"""A segmenter's class for each pixel, which stands for its logits in a response.

The node that computes the last stage reads it. An older node sends the logits all the same, so
whoever gets a response accepts both.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.inference.own_inputs import is_channels_last
from drlctl.runtime.inference.predictions import is_prediction
from drlctl.runtime.messages import TensorSpec


def read_class_map(manifest: Manifest, outputs: Sequence[np.ndarray]) -> np.ndarray | None:
    """The first class with the largest logit at each position, in the narrowest type, [N, H, W].

    `outputs` are those of an exit, or already such a map. The result is None if a logit is NaN.
    """
    tensor = outputs[0] if len(outputs) == 1 else outputs[manifest.reading.outputs[0]]
    if tensor.dtype.kind in "iu":  # the network has chosen the classes itself
        limits = tensor.min(initial=0), tensor.max(initial=0)
        classes = tensor[:, 0] if tensor.ndim == 4 else tensor
        return classes.astype(np.result_type(*map(np.min_scalar_type, limits)), copy=False)

    axis = find_class_axis(manifest)
    largest = tensor.max(axis)
    if np.isnan(largest).any():
        return None

    dtype = np.min_scalar_type(tensor.shape[axis] - 1)
    if axis > 1:
        return np.asarray(tensor.argmax(axis), dtype)

    # `argmax` along this axis would first transpose all logits, which takes several times as long.
    classes = np.zeros(largest.shape, dtype)
    is_open = np.ones(largest.shape, np.bool_)
    for logits in tensor.swapaxes(0, 1):
        is_open &= logits != largest
        classes += is_open
    return classes


def has_class_map(
    manifest: Manifest, variant: str, exit: int, outputs: Sequence[np.ndarray]
) -> bool:
    """Whether tensors are a class map of an exit, or outputs from which one can be read."""
    if not 0 <= exit < len(manifest.exit_ends):
        return False
    if len(outputs) == 1 and outputs[0].ndim == 3 and outputs[0].dtype.kind in "iu":
        is_varying = manifest.variants[variant].varying
        return is_varying or outputs[0].shape == describe_class_map(manifest, variant, exit).shape
    if not is_prediction(manifest, variant, exit, outputs):
        return False

    tensor = outputs[manifest.reading.outputs[0]]
    has_axes = tensor.ndim == len(manifest.map_output.shape) and tensor.size > 0
    return has_axes and not math.isnan(tensor.max())


def describe_class_map(manifest: Manifest, variant: str = "", exit: int = -1) -> TensorSpec:
    """The class map of a typical input, by default that of the full model."""
    outputs = manifest.variants[variant or manifest.full_variant].outputs[exit]
    spec = outputs[manifest.reading.outputs[0]]
    if "int" in spec.dtype:
        return TensorSpec(shape=(spec.shape[0], *spec.shape[-2:]), dtype="uint8")

    shape = list(spec.shape)
    num_classes = shape.pop(find_class_axis(manifest))
    return TensorSpec(shape=tuple(shape), dtype="uint8" if num_classes <= 256 else "uint16")


def find_class_axis(manifest: Manifest) -> int:
    """The axis of the classes in the logits: 1 for [N, C, H, W], and 3 for [N, H, W, C].

    The names of the classes tell, or else the layout in which the map has the input's proportions.
    """
    _, first, middle, last = manifest.map_output.shape
    if first != last and len(manifest.classes) in (first, last):
        return 1 if first == len(manifest.classes) else 3

    proportions = manifest.frame.width / manifest.frame.height
    if_first, if_last = (
        abs(math.log(ratio / proportions)) for ratio in (last / middle, middle / first)
    )
    if math.isclose(if_first, if_last):
        return 3 if manifest.own_inputs and is_channels_last(manifest.own_inputs[0]) else 1
    return 1 if if_first < if_last else 3
