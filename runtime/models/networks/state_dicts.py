"""State dicts in training checkpoints, and the prefixes that wrappers add to their names."""

from __future__ import annotations

import pickle
from collections.abc import Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load as load_state
from safetensors.torch import save as save_state
from torch import nn

from drlctl.runtime.errors import InvalidModel

_NESTED = (
    "state_dict",
    "model_state_dict",
    "model",
    "ema",
    "model_ema",
    "state_dict_ema",
    "ema_state_dict",
)
"""Keys of the state dict in checkpoints of Lightning, timm, torchvision and MMEngine.

EMA: a moving average of the weights.
"""
_WRAPPERS = ("module", "_orig_mod")
"""Name components that DataParallel and torch.compile insert into parameter names, at any depth."""
_LIGHTNING = "model."
"""The prefix of parameter names in Lightning checkpoints.

A LightningModule usually keeps its network in the attribute `model`.
"""


def as_safetensors(path: Path) -> bytes:
    """The state dict in a file of safetensors or of `torch.save`.

    No code in the file is executed. Raises InvalidModel.
    """
    try:
        if path.suffix == ".safetensors":
            state = load_state(path.read_bytes())
        else:
            state = torch.load(path, map_location="cpu", weights_only=True)
    except (OSError, SafetensorError, RuntimeError, EOFError, pickle.UnpicklingError) as exc:
        reason = str(exc).partition("\n")[0]
        raise InvalidModel(
            f"cannot read weights from {path}: {reason}; save them with"
            " torch.save(network.state_dict(), FILE) or as safetensors"
        ) from exc
    return save_state(find_state(state, path))


def find_state(checkpoint: object, path: Path) -> dict[str, torch.Tensor]:
    """The state dict in a checkpoint, with each tensor copied to its own memory.

    Raises InvalidModel if there is none, or several.
    """
    state = checkpoint
    while isinstance(state, Mapping) and (
        keys := [key for key in _NESTED if isinstance(state.get(key), Mapping) and state[key]]
    ):
        if len(keys) > 1:
            raise InvalidModel(
                f"{path} must contain one set of weights, got {' and '.join(map(repr, keys))}; "
                f"save the one that you want, like torch.save(checkpoint[{keys[-1]!r}], FILE)"
            )
        state = state[keys[0]]

    entries = list(state.items()) if isinstance(state, Mapping) else []
    if not entries or not all(
        isinstance(name, str) and isinstance(value, torch.Tensor) for name, value in entries
    ):
        raise InvalidModel(
            f"{path} must contain a state dict, which maps names to tensors; got"
            f" {type(state).__name__}"
        )
    return {name: value.detach().clone().contiguous() for name, value in entries}


def match_state_names(
    network: nn.Module, state: dict[str, torch.Tensor]
) -> dict[str, torch.Tensor]:
    """Rename a state dict's keys to the network's names.

    This applies to keys that differ only by the prefixes of wrappers. No tensor is dropped.
    """
    own = {_strip_wrappers(name): name for name in network.state_dict()}
    given = {_strip_wrappers(name): value for name, value in state.items()}
    if len(given) < len(state):  # a layer has the name of a wrapper
        return state

    while (
        given
        and given.keys().isdisjoint(own)
        and all(name.startswith(_LIGHTNING) for name in given)
    ):
        given = {name.removeprefix(_LIGHTNING): value for name, value in given.items()}
    return {own.get(name, name): value for name, value in given.items()}


def _strip_wrappers(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in _WRAPPERS)
