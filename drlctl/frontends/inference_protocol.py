"""The bodies of the Open Inference Protocol (KServe V2 over REST).

Triton's extensions for binary tensors and classification are supported.

This module only converts, and http/api.py serves the requests. `read_request` turns a body into the
input for drlctl's client, and `encode_outputs` turns the response's tensors into the parts of a
response. `describe_model` and `describe_config` give a model's metadata. They all read the model's
manifest. Its `own_inputs` are those of a user's network; a model without them has only
`input_types`.

A body is JSON, optionally followed by binary tensors: in their order, little-endian, row by row.
Each element of the type BYTES is preceded by its length in four bytes. Such elements are texts, or
one whole file for a model that takes images or sounds.
Sources: github.com/kserve/open-inference-protocol, specification/protocol/inference_rest.md;
github.com/triton-inference-server/server, docs/protocol/extension_binary_data.md and
extension_classification.md.
"""

from __future__ import annotations

import base64
import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import numpy as np

from drlctl.client.request_inputs import Data
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import CLASS_MAP
from drlctl.runtime.artifacts.tensor_types import BYTES, DATATYPE_NAMES, DATATYPES, TensorType
from drlctl.runtime.artifacts.text_input import TEXT_FIELDS
from drlctl.runtime.errors import InvalidInput, InvalidTensor, describe_unknown_name
from drlctl.runtime.host.limits import check_free_memory
from drlctl.runtime.models.spec.preprocessing import list_missing
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES

MAX_TEXTS = 65_536
"""Most elements of a tensor of the type BYTES."""
MAX_BATCH_SIZE = 1024
"""The batch size that clients are told for a model that takes batches.

Only the size of a request really limits a batch.
"""
_TEXT_OR_NOT_FINITE = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|(NaN|-?Infinity)')
"""Matches a JSON string, so that its content is skipped, or as group 1 a bare NaN or Infinity."""
_Float = float | Literal["NaN", "Infinity", "-Infinity"] | None
_NUMBER_TYPES = {"f": list[_Float], "b": list[bool], "i": list[int], "u": list[int]}
_NUMBERS = {kind: msgspec.json.Decoder(values) for kind, values in _NUMBER_TYPES.items()}
"""The kind of a numpy dtype -> the decoder of its values. Making one takes longer than using it."""
_TEXTS, _VALUES = msgspec.json.Decoder(list[str]), msgspec.json.Decoder(list[Any])

Parameters = Annotated[dict[str, str | bool | int | float], msgspec.Meta(max_length=64)]
_Extent = Annotated[int, msgspec.Meta(ge=0, le=MAX_TENSOR_BYTES)]


class _InputParameters(msgspec.Struct, frozen=True):
    binary_data_size: _Extent | None = None


class _OutputParameters(msgspec.Struct, frozen=True):
    binary_data: bool | None = None
    classification: Annotated[int, msgspec.Meta(ge=0, le=MAX_TEXTS)] = 0
    """Number of the largest values to return as texts, in place of the tensor."""
    shared_memory_region: str = ""


class _Input(msgspec.Struct, frozen=True):
    name: str
    shape: Annotated[tuple[_Extent, ...], msgspec.Meta(max_length=8)]
    datatype: str
    parameters: _InputParameters | None = None
    data: msgspec.Raw = msgspec.Raw()


class _WantedOutput(msgspec.Struct, frozen=True):
    name: str
    parameters: _OutputParameters | None = None


class InferenceRequest(msgspec.Struct, frozen=True):
    """The JSON of a request."""

    inputs: Annotated[list[_Input], msgspec.Meta(min_length=1, max_length=64)]
    id: str | None = None
    parameters: Parameters | None = None
    outputs: Annotated[list[_WantedOutput], msgspec.Meta(max_length=64)] | None = None


_REQUESTS = msgspec.json.Decoder(InferenceRequest)


class EncodedOutputs(NamedTuple):
    """The outputs of a response."""

    described: list[dict[str, object]]
    binary: list[bytes]
    """The binary tensors that follow the JSON."""


def describe_model(manifest: Manifest) -> dict[str, object]:
    """The protocol's metadata of a model.

    A model that a user has added has the inputs and outputs of its file.
    """
    return {
        "name": manifest.model,
        "versions": [manifest.version],
        "platform": "drlctl",
        "inputs": [_describe_tensor(each) for each in manifest.own_inputs or manifest.input_types],
        "outputs": [_describe_tensor(each) for each in manifest.output_types],
    }


def _describe_tensor(tensor: TensorType) -> dict[str, Any]:
    if tensor.shape is None:
        shape = [-1]
    else:
        shape = [-1 if extent is None else extent for extent in tensor.shape]
    return {"name": tensor.name, "datatype": DATATYPE_NAMES[tensor.dtype], "shape": shape}


def describe_config(manifest: Manifest) -> dict[str, object]:
    """The part of Triton's model configuration that clients read.

    Its shapes lack the axis of batches.
    """
    first_axis = int(_takes_batches(manifest))
    # Older files of Ultralytics lack `args`.
    exported = {"args": {"dynamic": bool(first_axis)}, **manifest.metadata}

    def describe(tensor: TensorType) -> dict[str, object]:
        name, datatype, shape = _describe_tensor(tensor).values()
        return {
            "name": name,
            "data_type": f"TYPE_{datatype.replace(BYTES, 'STRING')}",
            "dims": shape[first_axis:],
        }

    return {
        "name": manifest.model,
        "platform": "drlctl",
        "max_batch_size": MAX_BATCH_SIZE if first_axis else 0,
        "input": [
            describe(each) | {"format": "FORMAT_NONE"}
            for each in manifest.own_inputs or manifest.input_types
        ],
        "output": [describe(each) for each in manifest.output_types],
        "parameters": {"metadata": {"string_value": repr(exported)}} if manifest.metadata else {},
    }


def _takes_batches(manifest: Manifest) -> bool:
    """Whether all tensors have a free first axis, as Triton decides it for an ONNX file."""
    return all(
        tensor.shape and tensor.shape[0] is None
        for tensor in (*manifest.own_inputs, *manifest.output_types)
    )


# ---------------------------------------------------------------- requests


def read_request(
    text: memoryview, binary: memoryview, manifest: Manifest
) -> tuple[InferenceRequest, Data]:
    """A request, and its input for the client.

    `binary`: what follows the JSON. Raises InvalidInput.
    """
    request = _decode(_quote_not_finite(bytes(text)), _REQUESTS, "the request")
    _check_outputs(request, manifest)
    names = [given.name for given in request.inputs]
    _check_input_names(names, manifest)

    may_be_file = takes_files(manifest)
    inputs: dict[str, Any] = {}
    for given in request.inputs:
        own_binary, binary = _take_binary_data(given, binary)
        inputs[given.name] = _read_input(given, own_binary, may_be_file=may_be_file)
    if binary:
        raise InvalidInput(f"the body has {len(binary)} bytes more than its inputs")

    if len(inputs) > 1:
        return request, inputs
    return request, inputs[names[0]]


def _check_outputs(request: InferenceRequest, manifest: Manifest) -> None:
    """Raise InvalidInput if the request wants an unknown output, or one in shared memory."""
    names = (*manifest.output_names, CLASS_MAP) if manifest.is_segmenter else manifest.output_names
    for wanted in request.outputs or ():
        if wanted.name not in names:
            raise InvalidInput(describe_unknown_name("output", wanted.name, names))
        if wanted.parameters is not None and wanted.parameters.shared_memory_region:
            raise InvalidInput("shared memory is not supported; ask for binary outputs")


def _check_input_names(names: list[str], manifest: Manifest) -> None:
    """Raise InvalidInput unless these are the model's inputs, or the fields of its texts."""
    is_only_input = len(names) == len(manifest.input_names) == 1  # it may have any name
    are_texts = manifest.text is not None and tuple(sorted(names)) == TEXT_FIELDS[: len(names)]
    if not (is_only_input or are_texts) and sorted(names) != sorted(manifest.input_names):
        raise InvalidInput(
            f"the inputs of {manifest.model} are {', '.join(manifest.input_names)}; got"
            f" {', '.join(names)}"
        )


def _take_binary_data(given: _Input, binary: memoryview) -> tuple[memoryview | None, memoryview]:
    """Split the unread binary data into the part of this input and the rest.

    The part is None for an input without `binary_data_size`. Raises InvalidInput.
    """
    size = given.parameters.binary_data_size if given.parameters is not None else None
    if size is None:
        return None, binary

    if size > len(binary):
        raise InvalidInput(
            f"input {given.name!r} has binary_data_size {size}, but only {len(binary)} bytes"
            " are left in the body"
        )
    return binary[:size], binary[size:]


class _JsonKeys(msgspec.Struct, frozen=True):
    inputs: msgspec.Raw = msgspec.Raw()


class _Texts(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    text: str | list[str]
    text_pair: str | list[str] | None = None


def read_plain_texts(body: bytearray) -> dict[str, str | list[str]] | None:
    """The texts or lists of texts in JSON like {"text": ..., "text_pair": ...}.

    The result is None if it has the protocol's `inputs`.
    Raises InvalidInput.
    """
    try:
        if msgspec.json.decode(body, type=_JsonKeys).inputs:
            return None
        texts = msgspec.json.decode(body, type=_Texts)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise InvalidInput(
            "expected JSON with `text` and perhaps `text_pair`, or a body of the type text/plain:"
            f" {exc}"
        ) from exc
    return {name: text for name, text in msgspec.structs.asdict(texts).items() if text is not None}


def takes_files(manifest: Manifest) -> bool:
    """Whether this model reads an input of the type BYTES as an image or sound file, not texts.

    One that lacks its preprocessing does too, so that the refusal names what is missing.
    """
    return len(manifest.input_names) == 1 and (
        manifest.images is not None
        or manifest.sampling_rate_hz > 0
        or bool(list_missing(manifest.origins))
    )


def _quote_not_finite(text: bytes) -> bytes:
    """Turn NaN and Infinity into texts. Python's clients write them bare, which is no JSON."""
    if b"NaN" not in text and b"Infinity" not in text:
        return text
    quoted = bytearray()  # re.sub would need 80 times the memory
    end = 0
    for found in _TEXT_OR_NOT_FINITE.finditer(text):
        if found[1]:
            quoted += b'%b"%b"' % (text[end : found.start()], found[1])
            end = found.end()
    return bytes(quoted + text[end:])


def _read_input(
    given: _Input, binary: memoryview | None, *, may_be_file: bool
) -> np.ndarray | bytes:
    if given.datatype not in DATATYPES:
        raise InvalidInput(describe_unknown_name("datatype", given.datatype, DATATYPES))
    if (binary is None) == (not given.data):  # neither or both
        raise InvalidInput(
            f"input {given.name!r} needs either `data` or the parameter `binary_data_size`"
        )
    if given.datatype == BYTES and may_be_file:
        return _read_file(given, binary)

    try:
        if given.datatype == BYTES:
            # Three copies, with 4 bytes per character.
            check_free_memory(f"input {given.name!r}", 12 * len(binary or given.data))
            values = _pack_texts(
                _read_json_texts(given)
                if binary is None
                else [each.decode() for each in _split_elements(binary)]
            )
        elif binary is None:
            values = _read_json_numbers(given, np.dtype(DATATYPES[given.datatype]))
        else:
            values = np.frombuffer(binary, np.dtype(DATATYPES[given.datatype]).newbyteorder("<"))
        if values.size != math.prod(given.shape):
            raise ValueError(f"it has {values.size} values")
        # Axes of length 0 are left out, because a model that sums along them gets a tensor with the
        # size of the others.
        if math.prod(filter(None, given.shape)) * values.itemsize > MAX_TENSOR_BYTES:
            raise ValueError("its shape is too large")
        return values.reshape(given.shape)
    except (ValueError, ArithmeticError) as exc:
        raise InvalidTensor(
            f"input {given.name!r} is no tensor {given.datatype}{list(given.shape)}: {exc}"
        ) from exc


def _read_file(given: _Input, binary: memoryview | None) -> bytes:
    """Read an image or sound file from a tensor with one element.

    In JSON, the element is in Base64.
    """
    if binary is None:
        files = _decode(given.data, _TEXTS, f"input {given.name!r}")
    else:
        files = _split_elements(binary, MAX_BATCH_SIZE)
    if len(files) != 1 or math.prod(given.shape) != 1:
        raise InvalidTensor(
            f"input {given.name!r} of the type BYTES must be one file, got {len(files)} with the"
            f" shape {list(given.shape)}"
        )

    try:
        if isinstance(files[0], str):
            return base64.b64decode(files[0], validate=True)
        return files[0]
    except ValueError as exc:
        raise InvalidTensor(f"input {given.name!r} must have its file in Base64: {exc}") from exc


def _read_json_texts(given: _Input) -> list[Any]:
    """The values of a flat or nested list, in their order. Raises ValueError."""
    text = bytes(given.data)
    if text.count(b"[") + text.count(b"{") > 2 * MAX_TEXTS:  # each would take 60 bytes
        raise ValueError("it has too many brackets; send it as binary data")
    values = _decode(text, _VALUES, f"input {given.name!r}")
    while values and all(isinstance(row, list) for row in values):
        values = [value for row in values for value in row]
    return values


def _read_json_numbers(given: _Input, dtype: np.dtype[Any]) -> np.ndarray:
    """The numbers of a flat or nested list, parsed without building the inner lists.

    Raises ValueError or ArithmeticError.
    """
    flat = b"[%b]" % bytes(given.data).translate(None, b"[]").strip(b", ")
    # Each number is an object at first.
    check_free_memory(f"input {given.name!r}", 40 * flat.count(b","))
    values = _decode(flat, _NUMBERS[dtype.kind], f"input {given.name!r}")
    with np.errstate(over="raise"):
        return np.array(values, dtype)


def _pack_texts(values: list[Any]) -> np.ndarray:
    """Pack texts into an array, in which each takes as much memory as the longest.

    Raises ValueError.
    """
    if not all(isinstance(value, str) and "\0" not in value for value in values):
        raise ValueError("it has a value that is no text, or a text with a NUL character")
    num_bytes = 4 * len(values) * max(map(len, values), default=0)
    if len(values) > MAX_TEXTS or num_bytes > MAX_TENSOR_BYTES:
        raise ValueError("its texts are too many or too long")
    check_free_memory("a tensor of texts", 2 * num_bytes)
    return np.array(values, np.str_)


def _split_elements(binary: memoryview, max_elements: int = MAX_TEXTS) -> list[bytes]:
    elements: list[bytes] = []
    while binary:
        end = 4 + int.from_bytes(binary[:4], "little")
        if end > len(binary) or len(elements) == max_elements:
            raise InvalidTensor(
                f"a tensor of the type BYTES has at most {max_elements} elements, each after its"
                " length in four bytes"
            )
        elements.append(bytes(binary[4:end]))
        binary = binary[end:]
    return elements


def _decode(
    text: bytes | memoryview | msgspec.Raw, decoder: msgspec.json.Decoder[Any], what: str
) -> Any:
    try:
        return decoder.decode(text)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise InvalidInput(f"{what} does not follow the Open Inference Protocol: {exc}") from exc


# ---------------------------------------------------------------- responses


def encode_outputs(
    tensors: Mapping[str, np.ndarray], request: InferenceRequest | None, manifest: Manifest
) -> EncodedOutputs:
    """Encode the outputs that the request asks for; without a request, all in JSON.

    Raises InvalidInput for a classification of texts.
    """
    wanted_outputs: Iterable[_WantedOutput]
    if request is not None and request.outputs:
        wanted_outputs = {wanted.name: wanted for wanted in request.outputs}.values()
        all_binary = False
    else:
        wanted_outputs = map(_WantedOutput, tensors)
        all_binary = _wants_binary_outputs(request)

    encoded = EncodedOutputs([], [])
    for wanted in wanted_outputs:
        parameters = wanted.parameters or _OutputParameters()
        tensor = tensors[wanted.name]
        if parameters.classification:
            tensor = _classify(tensor, wanted.name, parameters.classification, manifest)

        datatype = BYTES if tensor.dtype.kind == "U" else _name_datatype(tensor.dtype)
        described: dict[str, object] = {
            "name": wanted.name,
            "datatype": datatype,
            "shape": tensor.shape,
        }
        if all_binary or parameters.binary_data:
            encoded.binary.append(_to_binary(tensor))
            described["parameters"] = {"binary_data_size": len(encoded.binary[-1])}
        else:
            described["data"] = _to_json_data(tensor, as_triton=request is not None)
        encoded.described.append(described)
    return encoded


@cache
def _name_datatype(dtype: np.dtype[Any]) -> str:
    """The protocol's name of a type of numbers. numpy computes its own name anew each time."""
    return DATATYPE_NAMES[dtype.name]


def _wants_binary_outputs(request: InferenceRequest | None) -> bool:
    """Whether the request sets Triton's parameter `binary_data_output`."""
    if request is None or request.parameters is None:
        return False
    return request.parameters.get("binary_data_output") is True


def _to_json_data(tensor: np.ndarray, *, as_triton: bool) -> object:
    """A tensor's values as a flat list.

    With `as_triton`, NaN and Infinity are written bare, as Triton writes them.
    """
    values = tensor.reshape(-1).tolist()
    if as_triton and tensor.dtype.kind == "f" and not np.isfinite(tensor).all():
        return msgspec.Raw(json.dumps(values))
    return values


def _classify(tensor: np.ndarray, name: str, count: int, manifest: Manifest) -> np.ndarray:
    """The `count` largest values of the output `name`, as the texts of Triton's classification."""
    reading = manifest.reading
    scores_name = manifest.output_names[reading.outputs[0]]  # the output with the classes' scores
    has_classes = name == scores_name
    if reading.is_binary and has_classes:  # a binary classifier has one score for two classes
        tensor = reading.expand_scores(tensor.reshape(-1, 1))

    classes = manifest.classes if has_classes else ()
    return _format_top_classes(tensor, count, classes, is_batch=_takes_batches(manifest))


def _format_top_classes(
    tensor: np.ndarray, count: int, classes: Sequence[str], *, is_batch: bool
) -> np.ndarray:
    """The largest values as `value:index:name`, str [count]; [N, count] for a batch."""
    if tensor.dtype.kind == "U" or not tensor.size:
        raise InvalidInput(
            f"a classification needs an output with numbers, got {tensor.dtype}{list(tensor.shape)}"
        )
    rows = tensor.reshape(len(tensor) if is_batch else 1, -1)
    if len(classes) == rows.shape[1]:
        names = dict(enumerate(f":{name}" for name in classes))
    else:
        names = {}
    form = "f" if tensor.dtype.kind == "f" else "d"

    def list_largest(row: np.ndarray) -> list[str]:
        # `~` reverses the order of integers, and unlike `-` also works for unsigned ones.
        largest = np.argsort(-row if form == "f" else ~row, kind="stable")[:count]
        return [f"{row[index].item():{form}}:{index}{names.get(index, '')}" for index in largest]

    texts = np.array([list_largest(row) for row in rows])
    return texts if is_batch else texts[0]


def _to_binary(tensor: np.ndarray) -> bytes:
    if tensor.dtype.kind != "U":
        return tensor.astype(tensor.dtype.newbyteorder("<"), copy=False).tobytes()
    encoded = [str(text).encode() for text in tensor.flat]
    return b"".join(len(text).to_bytes(4, "little") + text for text in encoded)
