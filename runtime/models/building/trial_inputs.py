"""The inputs with which nodes and experiments try a model, in place of its user's private ones."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.artifacts.tensor_types import TEXT, to_message, to_texts
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.datasets.stand_ins import make_stand_ins, may_be_parameter

MAX_REPLACED = 4
"""The number of a user's example inputs that get stand-ins. Each costs some runs of the model."""


def replace_examples(engine: Engine, real: Examples) -> Examples:
    """Stand-ins for the first of a user's example inputs."""
    labels = real.labels[:MAX_REPLACED]
    rows = [
        replace_tensors(engine, engine.manifest.full_variant, 0, real.inputs(index))
        for index in range(len(labels))
    ]
    first, *further = map(np.stack, zip(*rows, strict=True))
    return Examples(images=first, labels=labels, further=tuple(further))


def replace_tensors(
    engine: Engine, variant: str, cut: int, real: Sequence[np.ndarray]
) -> list[np.ndarray]:
    """Stand-ins for the tensors of a cut, as messages carry them."""
    texts = _find_texts(engine, cut)
    given = [to_texts(tensor) if index in texts else tensor for index, tensor in enumerate(real)]
    return list(map(to_message, make_stand_ins(given, partial(_run_from, engine, variant, cut))))


def find_parameters(
    engine: Engine, variant: str, real: Sequence[np.ndarray]
) -> dict[str, tuple[int | float, ...]]:
    """Find values for the sizes and settings at the cuts of a user's network.

    The result is for `VariantInfo.parameters`, which all nodes get. So it has the values that
    follow from stand-ins for the real inputs. Texts are recorded as empty.
    """
    if not engine.manifest.own_inputs:
        return {}

    found: dict[str, tuple[int | float, ...]] = {}
    for cut, tensors in enumerate(_replace_cuts(engine, variant, real)):
        for index, tensor in enumerate(tensors):
            if index in _find_texts(engine, cut):
                found[f"{cut}/{index}"] = (0,)
            elif may_be_parameter(tensor) and tensor.dtype != bool and np.isfinite(tensor).all():
                found[f"{cut}/{index}"] = tuple(tensor.reshape(-1).tolist())
    return found


def _replace_cuts(
    engine: Engine, variant: str, real: Sequence[np.ndarray]
) -> list[list[np.ndarray]]:
    """Stand-ins for the tensors of a request at each cut before the last."""
    real_cuts = engine.run_to_cuts(variant, real, engine.manifest.num_stages - 1)
    if not any(may_be_parameter(tensor) for tensors in real_cuts for tensor in tensors):
        return real_cuts[:1]  # only its texts are recorded, as empty ones

    cuts = [replace_tensors(engine, variant, 0, real)]
    for cut, real_tensors in enumerate(real_cuts[1:], 1):
        try:
            tensors = engine.run(variant, cut - 1, cut, None, cuts[-1])
        except Exception:  # noqa: BLE001  # the errors of ONNX Runtime have no common base
            tensors = []
        # Shapes can depend on values, and nodes draw tensors of the real shapes.
        if list(map(np.shape, tensors)) != list(map(np.shape, real_tensors)):
            tensors = replace_tensors(engine, variant, cut, real_tensors)
        cuts.append(tensors)
    return cuts


def _find_texts(engine: Engine, cut: int) -> list[int]:
    """The indices of the texts among a cut's tensors. Only inputs can be texts."""
    inputs = engine.manifest.own_inputs if cut == 0 else ()
    return [index for index, own in enumerate(inputs) if own.dtype == TEXT]


def _run_from(
    engine: Engine, variant: str, cut: int, given: Sequence[np.ndarray]
) -> list[np.ndarray]:
    """The tensors of all later cuts."""
    tensors = list(map(to_message, given))
    results = []
    for stage in engine.manifest.list_stages()[cut:]:
        is_last = stage[1] == engine.manifest.num_stages
        tensors = engine.run(variant, *stage[:2], stage[2] if is_last else None, tensors)
        results += tensors
    return results
