"""The messages of Frigate's ZeroMQ plugin. The first part of a request is JSON:

    model_request, model_name            -->  JSON: model_available, model_loaded
    model_data, model_name, and the file -->  JSON: model_saved, model_loaded
    shape, dtype, model_type, and a tensor -> float32 [20, 6]: class, score, y1, x1, y2, x2 in 0..1;
                                              the best first, then zeros

The rows of a response that is not exact follow a JSON header, which says what produced them.

Source: frigate/detectors/plugins/zmq_ipc.py of Frigate 0.18.
"""

from __future__ import annotations

import math
from typing import Annotated, Literal

import msgspec
import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidInput, InvalidTensor
from drlctl.runtime.models.spec.preprocessing import describe_missing, list_missing
from drlctl.runtime.transport.codecs.raw import Frame

NUM_ROWS = 20
NO_OBJECTS = np.zeros((NUM_ROWS, 6), np.float32).tobytes()
READY = msgspec.json.encode({"model_available": True, "model_loaded": True})


class Header(msgspec.Struct, frozen=True):
    """The first part of a request."""

    model_request: bool = False
    model_data: bool = False
    model_name: Annotated[str, msgspec.Meta(max_length=255)] = ""
    shape: Annotated[
        tuple[Annotated[int, msgspec.Meta(ge=1, le=65_535)], ...], msgspec.Meta(max_length=4)
    ] = ()
    dtype: Literal["uint8", "float32"] = "uint8"
    model_type: Annotated[str, msgspec.Meta(max_length=32)] = ""


def read_message(parts: list[Frame]) -> tuple[Header, Frame]:
    """The header of a message, and what follows it.

    A REQ socket sends an empty part first. Raises InvalidInput.
    """
    if len(parts) not in (2, 3) or len(parts[0]) or len(parts[1]) > 4096:
        raise InvalidInput(
            "expected a short JSON header and at most one more part from a REQ socket, got"
            f" {len(parts)} parts"
        )
    try:
        return msgspec.json.decode(parts[1], type=Header), parts[2] if len(parts) == 3 else b""
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise InvalidInput(f"expected a header of Frigate: {exc}") from exc


def read_tensor(header: Header, content: Frame) -> np.ndarray:
    """The tensor of a frame. Raises InvalidTensor."""
    if len(content) != math.prod(header.shape) * np.dtype(header.dtype).itemsize:
        raise InvalidTensor(
            f"expected the bytes of {header.dtype}{list(header.shape)}, got {len(content)} bytes"
        )
    return np.frombuffer(content, header.dtype).reshape(header.shape)


def encode_status(**flags: bool) -> bytes:
    """The reply to a handshake or to a model's file."""
    return msgspec.json.encode(flags)


def describe_losses(losses: str) -> list[bytes]:
    """The parts of a reply before its rows."""
    if not losses:
        return []
    return [
        msgspec.json.encode(
            {"shape": (NUM_ROWS, 6), "dtype": "float32", "exact": False, "produced_by": losses}
        )
    ]


def check_model(manifest: Manifest) -> None:
    """Raise InvalidInput unless the model can find objects in Frigate's frames."""
    if unknown := list_missing(manifest.origins):
        raise InvalidInput(describe_missing(manifest.model, unknown))
    if not manifest.is_detector:
        raise InvalidInput(
            f"{manifest.model} is not a detector; add it with --prediction-type boxes"
        )


def to_image(tensor: np.ndarray, manifest: Manifest) -> np.ndarray:
    """Frigate's tensor in any of its layouts -> the bytes that it was made of, uint8 [H, W, 3].

    Raises InvalidTensor.

    Floats are in 0..1 or in 0..255. If no value is above 1, the model's scale tells which.
    """
    values = tensor.squeeze()
    if values.ndim != 3 or 3 not in (values.shape[0], values.shape[2]):
        raise InvalidTensor(f"expected one colour image, got {tensor.dtype}{list(tensor.shape)}")

    values = values if values.shape[2] == 3 else values.transpose(1, 2, 0)
    if values.dtype == np.uint8:
        return values

    highest = values.max()
    if not 0 <= values.min() <= highest <= 255:
        raise InvalidTensor(
            f"expected floats in 0..1 or 0..255, got {values.min():g} to {highest:g}"
        )

    are_levels = highest > 1 or (
        manifest.frame.spec.scale == 1 and np.array_equal(values, np.rint(values))
    )
    return np.rint(values if are_levels else values * np.float32(255)).astype(np.uint8)


def to_rows(objects: np.ndarray, height: int, width: int) -> bytes:
    """Frigate's reply for these objects.

    Each object is x1, y1, x2, y2 in pixels, its class and its probability. The most likely one
    comes first.
    """
    rows = np.zeros((NUM_ROWS, 6), np.float32)
    for row, (x1, y1, x2, y2, number, probability) in zip(rows, objects, strict=False):
        row[:] = number, probability, y1 / height, x1 / width, y2 / height, x2 / width
    return rows.tobytes()
