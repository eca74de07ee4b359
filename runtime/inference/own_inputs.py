"""Converts a request's tensors to the inputs of a user's network.

Images are normalised, and texts are decoded.

A network's "own inputs" are the tensors that it takes as its user gave it, such as normalised
floats or strings. A request carries an image as uint8 pixels, and a text as bytes. The engine
(engine.py) converts these just before the network's first stage.

A variant may have its own size and normalisation. A request's tensor is then restored to pixels,
resized, and converted for the variant.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import numpy as np
from PIL import Image

from drlctl.runtime.artifacts.tensor_types import TEXT, TensorType, to_texts
from drlctl.runtime.media.images import ImageSpec
from drlctl.runtime.messages import TensorSpec


class HasOwnInputs(Protocol):
    """The manifest or the specification of a user's network."""

    @property
    def own_inputs(self) -> Sequence[TensorType]: ...  # noqa: D102
    @property
    def images(self) -> ImageSpec | None: ...  # noqa: D102
    @property
    def input(self) -> TensorSpec: ...  # noqa: D102


class OwnInputs:
    """The conversion for one network."""

    def __init__(self, model: HasOwnInputs) -> None:
        self._types = model.own_inputs
        self._images = model.images
        self._pixels_shape = model.input.shape[1:]
        self._gain, self._offset = (model.images or ImageSpec()).compute_affine()
        self._colours = slice(
            None, None, -1 if model.images and model.images.colours == "bgr" else 1
        )
        self._is_channels_last = is_channels_last(model.own_inputs[0])

    def convert(self, tensors: Sequence[np.ndarray]) -> Sequence[np.ndarray]:
        """Images uint8 [N, C, H, W] become the network's input, and bytes its texts.

        Other tensors stay. Raises InvalidTensor.
        """
        first = tensors[0]
        # Only uint8 pixels of the model's image size are normalised. A request may also have the
        # network's own inputs already.
        if self._images is None or first.dtype != np.uint8 or first.shape[1:] != self._pixels_shape:
            return [
                to_texts(tensor) if own.dtype == TEXT else tensor
                for own, tensor in zip(self._types, tensors, strict=True)
            ]
        return [self.normalise(first)]

    def normalise(self, pixels: np.ndarray) -> np.ndarray:
        """RGB levels [N, C, H, W] -> the network's input."""
        values = pixels[:, self._colours]
        if self._types[0].dtype != "uint8":
            values = values * self._gain
            values += self._offset
        return np.ascontiguousarray(
            values.transpose(0, 2, 3, 1) if self._is_channels_last else values, self._types[0].dtype
        )

    def restore(self, tensor: np.ndarray) -> np.ndarray:
        """Invert `normalise`.

        Floats are neither rounded nor clipped, because a caller may have normalised them in another
        way.
        """
        values = tensor.transpose(0, 3, 1, 2) if self._is_channels_last else tensor
        if self._types[0].dtype != "uint8":
            values = ((values - self._offset) / self._gain).astype(np.float32)
        return values[:, self._colours]

    def resize(self, pixels: np.ndarray) -> np.ndarray:
        """Resize uint8 or float32 levels [1, C, H, W] to the network's size, with antialiasing."""
        _, height, width = self._pixels_shape
        return np.array(
            [
                [
                    Image.fromarray(plane).resize((width, height), Image.Resampling.BILINEAR)
                    for plane in pixels[0]
                ]
            ]
        )


def is_channels_last(own: TensorType) -> bool:
    """Whether an input takes images as [N, H, W, C], which is TensorFlow's layout."""
    return (
        own.shape is not None
        and len(own.shape) == 4
        and own.shape[3] in {1, 3}
        and own.shape[1] not in {1, 3}
    )
