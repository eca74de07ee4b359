"""Finds the network and the examples that a user has given to `drlctl models add`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import onnx

from drlctl.runtime.artifacts.reading import BOXES
from drlctl.runtime.artifacts.source import hash_source
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.models.added import hub
from drlctl.runtime.models.added.meaning import GRAPH
from drlctl.runtime.models.added.published import (
    find_config_folder,
    read_pooling,
    read_published_settings,
    select_metadata,
)
from drlctl.runtime.models.datasets import check_exists
from drlctl.runtime.models.datasets.arrays import (
    Arrays,
    is_array_file,
    read_arrays,
)
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.datasets.sounds import find_sounds
from drlctl.runtime.models.graph import onnx_file
from drlctl.runtime.models.graph.pooling import EMBEDDING, STEPS, append_pooling
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings, Source
from drlctl.runtime.models.spec.zoo import ZOO

HUB_FACTORY = f"{hub.__name__}:network"


class GivenNetwork(NamedTuple):
    """A user's network, which is an ONNX model or a factory.

    A factory is a function that makes a PyTorch module. For it, `model` is None.
    """

    published: list[Source]
    model: onnx.ModelProto | None = None
    factory: str | None = None
    arguments: dict[str, Any] | None = None
    pooling: tuple[str, ...] = ()
    metadata: dict[str, str] | None = None
    source_hash: str = ""
    folder: Path | None = None
    """The folder with its maker's configuration."""


class GivenData(NamedTuple):
    """A user's examples. At most one of `arrays`, `sounds` and `has_images` is set."""

    source: str
    arrays: Arrays | None
    sounds: list[Path]
    has_images: bool


def find_network(target: str, options: ModelOptions) -> GivenNetwork:
    """Find the network that the target names: on the hub, in a file, in the zoo, or a factory."""
    path = Path(target)
    folder = find_config_folder(path)
    if target.startswith(hub.SCHEME):
        folder, file = hub.fetch(target)
        if file is None:
            pooling = _find_pooling(folder, options)
            arguments = {"folder": str(folder), "is_pooled": bool(pooling)}
            return GivenNetwork(
                read_published_settings(folder, {}),
                factory=HUB_FACTORY,
                arguments=arguments,
                pooling=pooling,
                folder=folder,
            )
        path = file

    if path.is_file():
        return _read_onnx_network(path, folder, options)
    if target in ZOO:
        return GivenNetwork([], factory=ZOO[target].factory, arguments=ZOO[target].arguments)
    if not target.rpartition(":")[0]:
        raise InvalidConfig(
            f"there is no ONNX file {target!r}; give the path of one, {hub.SCHEME}OWNER/NAME,"
            f" package.module:factory, or one of {', '.join(ZOO)}"
        )
    return GivenNetwork([], factory=target)


def _read_onnx_network(path: Path, folder: Path, options: ModelOptions) -> GivenNetwork:
    """Read an ONNX file, with the settings that are published in it and in `folder`."""
    if options.weights:
        raise InvalidConfig("--weights is for a factory; an ONNX file contains its weights")

    model = onnx_file.read_graph(path)
    if options.settings.boxes or options.settings.prediction_type == BOXES:
        onnx_file.fix_size_input(model)

    outputs = [value.name for value in model.graph.output]
    returns_tokens = outputs[:1] in ([hub.TOKENS], ["token_embeddings"])
    if returns_tokens and EMBEDDING not in outputs:
        pooling = _find_pooling(folder, options)
        if pooling:
            append_pooling(model.graph, pooling)

    metadata = {entry.key: entry.value for entry in model.metadata_props}
    published = read_published_settings(folder, metadata)
    labels = Source(GRAPH, Settings(classes=onnx_file.read_class_labels(model) or None))
    return GivenNetwork(
        [labels, *published],
        model=model,
        metadata=select_metadata(metadata),
        source_hash=hash_source(path),
        folder=folder,
    )


def _find_pooling(folder: Path, options: ModelOptions) -> tuple[str, ...]:
    """The maker's pooling, unless the user wants another prediction than an embedding."""
    if options.settings.prediction_type in (None, "embedding"):
        return read_pooling(folder, STEPS)
    return ()


def find_data(options: ModelOptions, network: GivenNetwork) -> GivenData:
    """The examples that the options name, by their kind."""
    source = options.example or options.data or options.samples
    if options.example or is_array_file(source):
        if network.model is None:
            names = []
        else:
            names = [value.name for value in onnx_file.list_inputs(network.model)]
        return GivenData(source, read_arrays(Path(source), names), [], has_images=False)
    if source and source not in BUILT_IN:
        check_exists(Path(source))

    sounds = find_sounds(Path(source), "**/*") if source else []
    return GivenData(source, None, sounds, has_images=bool(source) and not sounds)


def import_torch(extra: str = "train") -> ModuleType:
    """The module `torch_network`. Raises MissingExtra."""
    with needs_extra(extra, "this network"):
        from drlctl.runtime.models.added import torch_network
    return torch_network


def sets_any(settings: Settings, names: Sequence[str]) -> bool:
    """Whether one of these settings has a value."""
    return any(getattr(settings, name) is not None for name in names)
