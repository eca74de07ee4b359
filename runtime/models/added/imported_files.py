"""Copies of a user's weights, ONNX files and examples, beside the user's models.  Each file's name is the SHA-256 of its content."""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Collection
from pathlib import Path

import onnx
import torch
from safetensors import SafetensorError
from safetensors.torch import load as load_state
from safetensors.torch import save as save_state

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.files import models_dir, write_atomically
from drlctl.runtime.models.datasets.arrays import read_arrays
from drlctl.runtime.models.networks.state_dicts import find_state
from drlctl.runtime.models.registry import IMPORTED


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
    return _keep(save_state(find_state(state, path)), ".safetensors", cache)


def import_graph(model: onnx.ModelProto, cache: Path | None = None) -> Path:
    """Copy an ONNX model, which has its weights inside."""
    return _keep(model.SerializeToString(deterministic=True), ".onnx", cache)


def import_example(path: Path, names: Collection[str] = (), cache: Path | None = None) -> Path:
    """Copy a file of arrays for the inputs `names`.  Raises InvalidDataset like `read_arrays`."""
    read_arrays(path, names)
    return _keep(path.read_bytes(), path.suffix, cache)


def _keep(data: bytes, suffix: str, cache: Path | None) -> Path:
    path = models_dir(cache) / IMPORTED / f"{hashlib.sha256(data).hexdigest()}{suffix}"
    if not path.is_file():
        write_atomically(path, data)
    return path
