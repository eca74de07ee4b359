"""Copies of a user's weights, ONNX files and examples, beside the user's models.  Each file's name is the SHA-256 of its content."""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load as load_state
from safetensors.torch import save as save_state

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.files import models_dir, write_atomically
from drlctl.runtime.models.datasets.arrays import read_arrays
from drlctl.runtime.models.imported_graph import read_graph
from drlctl.runtime.models.registry import IMPORTED

_NESTED = ("state_dict", "model_state_dict", "model", "ema")
"""Keys under which checkpoints of common training programs have the state dict."""
_PARALLEL = "module."
"""Prefix of all names in the state dict of a DataParallel network."""


def import_weights(path: Path, cache: Path | None = None) -> Path:
    """Copy a state dict, safetensors or a file of `torch.save`, as safetensors.  No code in the file is executed.

    Raises InvalidModel if the file has anything else.
    """
    try:
        data = path.read_bytes()
        state = load_state(data) if path.suffix == ".safetensors" else torch.load(path, map_location="cpu", weights_only=True)
    except (OSError, SafetensorError, RuntimeError, EOFError, pickle.UnpicklingError) as exc:
        reason = str(exc).partition("\n")[0]
        raise InvalidModel(
            f"cannot read weights from {path}: {reason}; save them with torch.save(network.state_dict(), FILE) or as safetensors"
        ) from exc
    return _keep(save_state(_tensors(state, path)), ".safetensors", cache)


def import_graph_file(path: Path, cache: Path | None = None) -> Path:
    """Copy an ONNX file, with external data inside.  Raises InvalidModel like `read_graph`."""
    return _keep(read_graph(path).SerializeToString(deterministic=True), ".onnx", cache)


def import_example(path: Path, cache: Path | None = None) -> Path:
    """Copy a file of arrays.  Raises InvalidDataset like `read_arrays`."""
    read_arrays(path)
    return _keep(path.read_bytes(), path.suffix, cache)


def _tensors(state: object, path: Path) -> dict[str, torch.Tensor]:
    """The state dict in a checkpoint, with a memory of its own for each tensor."""
    while isinstance(state, Mapping) and (inner := next((state[key] for key in _NESTED if isinstance(state.get(key), Mapping)), None)):
        state = inner
    if not isinstance(state, Mapping) or not state or not all(isinstance(value, torch.Tensor) for value in state.values()):
        raise InvalidModel(f"{path} must contain a state dict, which maps names to tensors; got {type(state).__name__}")
    prefix = _PARALLEL if all(name.startswith(_PARALLEL) for name in state) else ""
    return {name.removeprefix(prefix): value.detach().clone().contiguous() for name, value in state.items()}


def _keep(data: bytes, suffix: str, cache: Path | None) -> Path:
    path = models_dir(cache) / IMPORTED / f"{hashlib.sha256(data).hexdigest()}{suffix}"
    if not path.is_file():
        write_atomically(path, data)
    return path
