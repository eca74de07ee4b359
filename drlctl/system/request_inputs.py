"""Conversion of a client's data to the tensors of a request: files of pictures, sounds and arrays, and arrays."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.tensor_types import TensorType, to_message
from drlctl.runtime.errors import InvalidInput, InvalidTensor
from drlctl.runtime.models.datasets.arrays import by_example, has_dtype, in_order, is_array_file, read_arrays
from drlctl.runtime.models.datasets.sounds import SUFFIX, fit_samples, read_samples
from drlctl.runtime.pictures import read_file, read_header
from drlctl.system.pictures import load_drawing

Data = str | Path | np.ndarray | Mapping[str, np.ndarray]
"""The path of a picture, a sound or a file of arrays, the array of a model with one input, or arrays by the names of the model's inputs."""

DRAWINGS = "digits"
"""The data set whose models expect drawings prepared by `load_drawing`."""


class RequestInput(NamedTuple):
    """The input of a request."""

    tensors: list[np.ndarray]
    picture_size: tuple[int, int] | None = None
    """Width and height of a picture file."""
    notes: tuple[str, ...] = ()
    """The parts of the data that the model does not get."""


def to_input(data: Data, manifest: Manifest, *, index: int = 0, ink: bool | None = None) -> RequestInput:
    """The input of a request to the model.

    `index`: the example to take from a file of arrays.  `ink`: prepare a picture as a drawing; None: if the model was trained on `digits`.
    Raises InvalidDataset for a file that cannot be read, InvalidTensor for arrays that do not fit, and InvalidInput for a wrong index.
    """
    if not isinstance(data, str | Path):
        arrays = in_order(data if isinstance(data, Mapping) else {"input": data}, manifest.input_names, "the request")
        return RequestInput([_fitted(*each) for each in zip(arrays, _types(manifest, arrays[0]), strict=True)])
    path = Path(data)
    if path.suffix.lower() == SUFFIX and manifest.sampling_rate_hz:
        return _read_sound(path, manifest)
    if not is_array_file(path):
        return _read_picture(path, manifest, manifest.dataset == DRAWINGS if ink is None else ink)
    found = read_arrays(path, manifest.input_names)
    columns = by_example(found, _types(manifest, next(iter(found.inputs.values()))), path)
    count = len(columns[0])
    if not 0 <= index < count:
        raise InvalidInput(f"{path} has {count} examples, so the index must be in 0..{count - 1}; got {index}")
    notes = (f"the model got example {index} of the file's {count}",) if count > 1 else ()
    return RequestInput([np.asarray(column[index]) for column in columns], notes=notes)


def _types(manifest: Manifest, first: np.ndarray) -> Sequence[TensorType]:
    """The model's own inputs; or the tensors of its cut 0, if it has none or the first array has the pixels of a picture."""
    are_pixels = manifest.pictures is not None and first.dtype == np.uint8 and first.shape[-3:] == manifest.input.shape[1:]
    if manifest.own_inputs and not are_pixels:
        return manifest.own_inputs
    inputs = zip(manifest.input_names, manifest.inputs, strict=True)
    return [TensorType(name=name, **msgspec.structs.asdict(spec)) for name, spec in inputs]


def _fitted(tensor: np.ndarray, own: TensorType) -> np.ndarray:
    """The tensor as a message carries it.  A batch axis of one may be missing."""
    tensor = np.asarray(tensor)
    fitted = tensor if own.allows(tensor.shape) else tensor[None]
    if not own.allows(fitted.shape) or not has_dtype(fitted, own):
        raise InvalidTensor(f"input {own.name!r} of the model must be {own}, got {tensor.dtype}{list(tensor.shape)}")
    return to_message(fitted)


def _read_sound(path: Path, manifest: Manifest) -> RequestInput:
    """All samples if the model takes any number of them, else as many as it takes."""
    samples = read_samples(path, manifest.sampling_rate_hz)
    whole = (*manifest.input.shape[:-1], len(samples))
    shape = whole if manifest.own_inputs and manifest.own_inputs[0].allows(whole) else manifest.input.shape
    tensor = fit_samples(samples, shape, standardise=manifest.standardises_sounds)
    if tensor.size >= len(samples):
        return RequestInput([tensor])
    kept_s, length_s = (count / manifest.sampling_rate_hz for count in (tensor.size, len(samples)))
    return RequestInput([tensor], notes=(f"the model heard only the first {kept_s:.3g} s of {length_s:.3g} s",))


def _read_picture(path: Path, manifest: Manifest, ink: bool) -> RequestInput:
    """The content of the file, which nodes decode, uint8 [number of bytes]; for a drawing, the model's input."""
    if manifest.pictures is None:
        expected = ", ".join(f"{own.name} {own}" for own in _types(manifest, np.empty(0)))
        raise InvalidTensor(f"{manifest.model!r} takes no {path.suffix} files; give a file of numpy.savez with the arrays {expected}")
    if ink:
        return RequestInput([load_drawing(path, manifest.input)])
    content = read_file(path)
    width, height, is_animated = read_header(content.data)
    share = manifest.frame.seen_share(width, height)
    notes = [f"the model saw only the centre, {share:.0%} of the picture"] if share < 0.995 else []
    notes += ["the model saw only the first of the file's frames"] if is_animated else []
    return RequestInput([content], (width, height), tuple(notes))
