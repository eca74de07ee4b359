"""Run an ONNX model as the user gave it.

This untouched model is the reference for everything that nodes run.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import onnx

from drlctl.runtime.artifacts.tensor_types import to_message
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.trial import make_trial_options, open_serialised

Untouched = Callable[[Sequence[np.ndarray]], dict[str, np.ndarray]]
"""The model's own inputs -> its outputs by name, as messages carry them.

Raises InvalidModel if the model fails.
"""


def wrap_onnx_model(model: onnx.ModelProto, content: bytes = b"") -> Untouched:
    """Wrap an ONNX model as a function that runs it with ONNX Runtime's default optimisations.

    `content`: the serialised model, if the caller has it. Raises InvalidModel if it does not load.
    """
    try:
        session = open_serialised(content or model.SerializeToString(), make_trial_options(model))
    except Exception as exc:  # ONNX Runtime's exceptions have no common base
        raise InvalidModel(f"ONNX Runtime cannot load the model: {exc}") from exc
    inputs = [value.name for value in session.get_inputs()]
    outputs = [value.name for value in session.get_outputs()]
    classes = read_map_keys(model)

    def run(tensors: Sequence[np.ndarray]) -> dict[str, np.ndarray]:
        try:
            # Some operators change their inputs.
            feed = {name: tensor.copy() for name, tensor in zip(inputs, tensors, strict=True)}
            found = dict(zip(outputs, session.run(outputs, feed), strict=True))
        except Exception as exc:  # as above
            shapes = ", ".join(
                f"{name} {tensor.dtype}{list(tensor.shape)}"
                for name, tensor in zip(inputs, tensors, strict=False)
            )
            raise InvalidModel(
                f"ONNX Runtime does not run the model on {shapes}: {exc}; give real inputs with"
                " --example FILE.npz, in arrays whose first axis counts the examples"
            ) from exc

        return {
            name: _stack_maps(value, classes[name]) if name in classes else to_message(value)
            for name, value in found.items()
        }

    return run


def read_map_keys(model: onnx.ModelProto) -> dict[str, tuple[int | str, ...]]:
    """The keys of each list of maps that the model computes, in the order of the scores."""
    return {
        node.output[0]: tuple(_read_keys(node))
        for node in model.graph.node
        if node.op_type == "ZipMap"
    }


def _read_keys(zip_map: onnx.NodeProto) -> list[Any]:
    return [
        key
        for attribute in zip_map.attribute
        for key in (*attribute.ints, *(name.decode() for name in attribute.strings))
    ]


def _stack_maps(maps: Sequence[dict[Any, float]], keys: Sequence[Any]) -> np.ndarray:
    """The N maps of a ZipMap as float32 [N, C]."""
    return np.array([[scores[key] for key in keys] for scores in maps], dtype=np.float32)
