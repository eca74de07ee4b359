"""The models of a node in memory. They come from releases, or from folders on the nodes that an environment starts."""

from __future__ import annotations

import threading
from pathlib import Path

import numpy as np

from drlctl.runtime.artifacts.fetch import fetch_file
from drlctl.runtime.artifacts.losses import DEFAULT_ALLOWANCE, Allowance
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.artifacts.segments import list_files
from drlctl.runtime.errors import PeerLost
from drlctl.runtime.messages import Message
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.workers.channel import LoadModel
from drlctl.runtime.node.workers.supervisor import WorkerSupervisor
from drlctl.runtime.protocol.events import ModelCopied
from drlctl.runtime.transport.session import CONNECT_S, Session
from drlctl.runtime.transport.sockets import Context


class Provision:
    """Provides a node with its models: it fetches their files into `store`, and lets the worker process load them.

    It loads the models of the configuration's folders at once. Raises UnknownModel for a folder that is missing or damaged.
    """

    def __init__(self, config: NodeConfig, workers: WorkerSupervisor) -> None:
        self._config = config
        self.workers = workers
        self.store = config.open_store()
        manifests = {folder: load_manifest(Path(folder)) for folder in config.model_dirs}
        self.models = [self._load(LoadModel(manifest.model, manifest, folder)) for folder, manifest in manifests.items()]
        """The models in the configuration's folders."""

    def prepare(self, session: Session | None, manifest: Manifest, allowance: Allowance = DEFAULT_ALLOWANCE) -> ModelCopied:
        """Fetch a version of a model and load the variants that the owner allows, unless the node has them.

        `session` leads to the controller. It is None when a node starts again with the release on its disk.
        An edge or cloud is then "hurried", unless the site emulates something: it loads only whole networks, so that it serves sooner.
        Its SpeedMeter loads the other segments later. The returned event tells the node that it has the model.
        Raises the errors of `fetch_file` and of `WorkerSupervisor.call`.
        """
        config = self._config
        is_hurried = session is None and config.tier != "device" and not config.topology.describe_emulation()
        for file in list_files(manifest, config.tier):
            # `fetch_file` also verifies a stored file. A hurried node skips the full model's weights, which the engine verifies on use.
            is_skipped = is_hurried and file == manifest.variants[manifest.full_variant].weights
            if not is_skipped or self.store.count_bytes(file.sha256) != file.num_bytes:
                fetch_file(session, file, self.store)
        key = f"{manifest.model}@{manifest.version}"
        if self.is_loaded(manifest, allowance):
            return ModelCopied(key=key, manifest=manifest)  # this manifest may have newer measurements than the engine's
        return self._load(LoadModel(key, manifest, variants=manifest.list_allowed_variants(allowance), is_hurried=is_hurried))

    def is_loaded(self, manifest: Manifest, allowance: Allowance) -> bool:
        """Whether the worker has all allowed variants of this version."""
        loaded = self.workers.models.get(f"{manifest.model}@{manifest.version}")
        return loaded is not None and set(manifest.list_allowed_variants(allowance)) <= set(loaded.variants)

    def _load(self, call: LoadModel) -> ModelCopied:
        self.workers.call(call)
        return ModelCopied(key=call.key, manifest=call.manifest)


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
