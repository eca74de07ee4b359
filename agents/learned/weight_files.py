"""The files of the pretrained networks: one network each, with the names of its features."""

from __future__ import annotations

from pathlib import Path

import msgspec
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

from drlctl.agents.learned.network import Float32, NetworkShape, Weights
from drlctl.envs.features.names import FeatureNames


def save_weights(arrays: dict[str, Float32], features: FeatureNames, path: Path) -> None:
    """Write a network with the names of its features. Raises OSError."""
    save_file(arrays, path, metadata={"features": msgspec.json.encode(features).decode()})


def read_weights(path: Path) -> tuple[Weights, FeatureNames]:
    """The network in a file of `save_weights`, and its features."""
    with safe_open(path, "numpy") as file:
        features = msgspec.json.decode(file.metadata()["features"], type=FeatureNames)

    arrays = load_file(path)
    shape = NetworkShape(
        state_size=len(features.state),
        candidate_size=len(features.candidates),
        hidden_size=len(arrays["hidden_bias"]),
    )
    return Weights(shape, arrays), features


def load_weights(path: Path, features: FeatureNames) -> Weights:
    """The network in a file of `save_weights`, for these features."""
    weights, trained = read_weights(path)
    return weights.widen(trained.locate(features))
