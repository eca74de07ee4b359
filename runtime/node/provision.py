"""The models of a node in memory. They come from releases, or from folders on the nodes that an environment starts."""

from __future__ import annotations

import threading
from pathlib import Path

import numpy as np

from drlctl.runtime.artifacts.fetch import fetch_file
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.segments import list_files
from drlctl.runtime.artifacts.store import ArtifactStore, StoredModel
from drlctl.runtime.errors import PeerLost
from drlctl.runtime.files import get_cache_dir
from drlctl.runtime.host.limits import count_usable_cores
from drlctl.runtime.inference.batch_cost import find_fixed_fractions
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import Message
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.pictures import load_formats
from drlctl.runtime.protocol.events import ModelCopied
from drlctl.runtime.transport.session import CONNECT_S, Session
from drlctl.runtime.transport.sockets import Context


class Provision:
    """Provides a node with its models: it fetches their files into `store`, and loads each model into an Engine, which computes it.

    It loads the models of the configuration's folders at once. Raises UnknownModel for a folder that is missing or damaged.
    """

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._machine = config.topology.get_machine(config.tier, config.name)
        self.store = ArtifactStore(Path(config.store_dir or get_cache_dir() / "fetched"), config.store_bytes)
        engines = [self._load(Path(folder)) for folder in config.model_dirs]
        self.engines = {engine.manifest.model: engine for engine in engines}
        """The engines by `HostedModel.key`. The thread that loads releases adds to them."""
        self.models = [engine.manifest for engine in engines]
        """The manifests of the models in the configuration's folders."""

    def prepare(self, session: Session | None, manifest: Manifest) -> tuple[ModelCopied, Engine]:
        """Fetch a version of a model and load it, unless the node has it. The caller adds its engine under `ModelCopied.key`.

        `session` leads to the controller. It is None when a node starts again with the release on its disk.
        An edge or cloud is then "hurried", unless the site emulates something: it loads only the full model, so that it serves sooner.
        Its SpeedMeter loads the other segments later. The returned event tells the node that it has the model.
        Raises the errors of `fetch_file` and of Engine.
        """
        config = self._config
        is_hurried = session is None and config.tier != "device" and not config.topology.describe_emulation()
        for file in list_files(manifest, config.tier):
            # `fetch_file` also verifies a stored file. A hurried node skips the full model's weights, which the engine verifies next.
            if not is_hurried or file != manifest.variants[manifest.full_variant].weights:
                fetch_file(session, file, self.store)
        key = f"{manifest.model}@{manifest.version}"
        if (engine := self.engines.get(key)) is not None:
            return ModelCopied(key=key, manifest=manifest), engine  # this manifest may have newer measurements than the engine's
        engine = self._load(StoredModel(manifest, self.store), is_hurried=is_hurried)
        if manifest.pictures is not None:
            load_formats()
        # For each variant, the share of its time that a batch pays only once.
        fractions = find_fixed_fractions(engine, self._machine.batching, config.tier)
        return ModelCopied(key=key, manifest=manifest, fixed_fractions=fractions), engine

    def _load(self, source: Path | StoredModel, *, is_hurried: bool = False) -> Engine:
        engine = Engine(source, self._machine.provider_order, self._machine.choose_threads(count_usable_cores()), self._config.backend)
        if is_hurried:
            engine.load(engine.manifest.full_variant, *engine.manifest.find_largest_segment(self._config.tier))
        elif self._config.preload:
            engine.preload(self._config.tier)
        return engine


class StoppableSession(Session):
    """A session that sends nothing once `stopping` is set, so that a long download can be ended."""

    def __init__(self, context: Context, address: str, stopping: threading.Event) -> None:
        super().__init__(context, address)
        self._stopping = stopping

    def send(self, message: Message, *tensors: np.ndarray, timeout_s: float = CONNECT_S) -> None:
        """Send a message. Raises PeerLost once `stopping` is set."""
        if self._stopping.is_set():
            raise PeerLost("the download was stopped")
        super().send(message, *tensors, timeout_s=timeout_s)
