"""Stand-ins: made-up tensors that a model takes in place of a private input.

They have the shapes and types of the real tensors. Only sizes and settings keep their values: these
are small tensors without which the model fails, or that set the shapes of its results.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from drlctl.runtime.artifacts.examples import draw_tensor
from drlctl.runtime.transport.codecs.raw import make_tensor_spec

MAX_PARAMETERS = 16
"""Largest number of values in a tensor with sizes or settings.

Paddings have two for each of at most 8 axes.
"""

Run = Callable[[Sequence[np.ndarray]], Sequence[object]]
"""Computes a model's results. It raises if the model does not take the tensors."""
Shapes = list[tuple[int, ...]]


def may_be_parameter(tensor: np.ndarray) -> bool:
    """Whether a tensor is small, and has either no batch axis or integers."""
    is_setting = tensor.ndim < 2 or tensor.dtype in (np.int32, np.int64)
    return is_setting and 0 < tensor.size <= MAX_PARAMETERS and tensor.dtype.kind not in "OU"


def make_stand_ins(real: Sequence[np.ndarray], run: Run) -> list[np.ndarray]:
    """Stand-ins for the tensors of one request, whose texts are strings.

    The model may refuse them, if it needs the real values of a large tensor.
    """
    rng = np.random.default_rng(0)
    tensors = list(real)
    refused = {}
    # Data come first, so that sizes are judged by their own effect.
    for index in sorted(range(len(real)), key=lambda index: may_be_parameter(real[index])):
        candidates = list(_propose(real[index], rng))
        accepted = _find_accepted(tensors, index, candidates, run)
        if accepted is not None:
            tensors[index] = accepted
        elif not may_be_parameter(real[index]):
            refused[index] = candidates[0]
    return [refused.get(index, tensor) for index, tensor in enumerate(tensors)]


def _propose(real: np.ndarray, rng: np.random.Generator) -> Iterator[np.ndarray]:
    """Tensors like this one, those first that models most likely take."""
    if real.dtype.kind in "OU":
        length = max((len(text.encode()) for text in real.flat), default=0)
        for pattern in ("a ", "1"):  # a model may parse its texts as numbers
            yield np.full(real.shape, (pattern * length)[:length], object).astype(real.dtype)
        return

    if real.dtype == bool and may_be_parameter(real):  # switches are mostly off
        yield np.zeros_like(real)
    elif real.dtype.kind == "f" and not may_be_parameter(real):  # roots and logarithms take these
        yield np.asarray(rng.random(real.shape), real.dtype)
    elif not may_be_parameter(real):
        yield draw_tensor(make_tensor_spec(real), rng)
    yield np.ones_like(real)
    yield np.zeros_like(real)


def _find_accepted(
    tensors: Sequence[np.ndarray], index: int, candidates: Sequence[np.ndarray], run: Run
) -> np.ndarray | None:
    """The first candidate that the model takes in place of a tensor."""
    needed = _find_shapes_set_by(tensors, index, run)
    for candidate in candidates:
        shapes = _try_run([*tensors[:index], candidate, *tensors[index + 1 :]], run)
        if shapes is not None and needed in (None, shapes):
            return candidate
    return None


def _find_shapes_set_by(tensors: Sequence[np.ndarray], index: int, run: Run) -> Shapes | None:
    """The shapes of the results, if a tensor has only extents that they or the inputs show."""
    tensor = tensors[index]
    if not (may_be_parameter(tensor) and tensor.ndim < 2 and tensor.dtype.kind == "i"):
        return None

    shapes = _try_run(tensors, run) or []
    extents = {extent for shape in (*shapes, *map(np.shape, tensors)) for extent in shape}
    # In ONNX, 0 and -1 stand for extents that follow from others.
    return shapes if set(tensor.reshape(-1).tolist()) <= extents | {0, -1} else None


def _try_run(tensors: Sequence[np.ndarray], run: Run) -> Shapes | None:
    """The shapes of the results; None if the model refuses the tensors."""
    try:
        results = run(tensors)
    except Exception:  # noqa: BLE001  # the errors of ONNX Runtime have no common base
        return None
    return [each.shape for each in results if isinstance(each, np.ndarray)]
