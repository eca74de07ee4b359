"""The response to a list of texts."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.client.request_inputs import RequestInput
from drlctl.client.responses import InferenceResponse
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.text_list import has_list_form, split_rows
from drlctl.runtime.errors import InvalidTensor, MalformedMessage
from drlctl.runtime.inference.predictions import find_best_class
from drlctl.runtime.messages import ANSWERED, Outcome
from drlctl.runtime.messages.common import OmittedOutputs
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES
from drlctl.runtime.transport.multiplexer import Reply

Read = Callable[[Outcome, Sequence[np.ndarray], Manifest, RequestInput], InferenceResponse]
"""`read_response` with the options of the request."""


def read_list_response(
    read: Read, reply: Reply, manifest: Manifest, sent: RequestInput, omitted: OmittedOutputs
) -> InferenceResponse:
    """The response with a row of each tensor and an item for each text.

    Raises like `read`, and InvalidTensor if padding makes an output too large.
    """
    outcome, outputs = reply
    if len(sent.items) == 1:  # it has travelled as a plain text
        whole = read(outcome, outputs, manifest, sent)
        return replace(whole, items=(whole,))
    if outcome.status not in ANSWERED:
        return read(outcome, (), manifest, sent)

    try:
        single = manifest.variants[manifest.full_variant].outputs[-1]
        if not has_list_form(outputs, single) or len(outputs[-1]) != len(sent.items):
            raise InvalidTensor(f"expected the outputs of {len(sent.items)} texts")
        rows = split_rows(outputs, omitted)
    except InvalidTensor as exc:
        raise MalformedMessage(f"the device's response does not fit the request: {exc}") from exc

    items = []
    for row, text in zip(rows, sent.items, strict=True):
        prediction, confidence = find_best_class(manifest, row) or (None, None)
        own = replace(outcome, prediction=prediction, confidence=confidence)
        items.append(read(own, row, manifest, text))

    stacked = [_stack_padded(column) for column in zip(*rows, strict=True)]
    return replace(read(outcome, stacked, manifest, sent), items=tuple(items))


def _stack_padded(tensors: Sequence[np.ndarray]) -> np.ndarray:
    """[N, ...] from each text's tensor, without its batch axis. Zeros fill up the shorter ones."""
    has_batch_axis = all(tensor.shape[:1] == (1,) for tensor in tensors)
    rows = [tensor[0] for tensor in tensors] if has_batch_axis else tensors
    shape = [len(rows), *map(max, zip(*(row.shape for row in rows), strict=True))]
    dtype = tensors[0].dtype

    # One long text among short ones multiplies the size.
    if math.prod(shape) * dtype.itemsize > MAX_TENSOR_BYTES:
        raise InvalidTensor(
            f"an output padded to the longest text is {dtype}{shape}, and may have at most"
            f" {MAX_TENSOR_BYTES} bytes; send fewer texts, or ask for fewer outputs"
        )

    stacked = np.zeros(shape, dtype)
    for index, row in enumerate(rows):
        corner = tuple(slice(extent) for extent in row.shape)
        stacked[index, ...][corner] = row
    return stacked
