"""The models of a node in memory.

They come from releases, or from folders on the nodes that an environment starts.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from drlctl.runtime.artifacts.fetch import ensure_file
from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.artifacts.segments import list_files
from drlctl.runtime.core.events import ModelCopied
from drlctl.runtime.errors import PeerLost
from drlctl.runtime.host.limits import read_free_memory_bytes, return_free_memory
from drlctl.runtime.messages import Message
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.workers.channel import LoadModel
from drlctl.runtime.node.workers.memory_plan import NOTHING_LOADED, MemoryPlan, plan_memory
from drlctl.runtime.node.workers.supervisor import WorkerSupervisor
from drlctl.runtime.transport.session import CONNECT_S, Session
from drlctl.runtime.transport.sockets import Context


class Provision:
    """Provides a node with its models.

    It fetches their files into `store`, and lets the worker process load them.

    It loads the models of the configuration's folders at once. Raises UnknownModel for a folder
    that is missing or damaged.
    """

    def __init__(self, config: NodeConfig, workers: WorkerSupervisor) -> None:
        self._config = config
        self.workers = workers
        self.store = config.open_store()
        manifests = {folder: load_manifest(Path(folder)) for folder in config.model_dirs}
        self.models = [
            self._load(LoadModel(manifest.model, manifest, folder))
            for folder, manifest in manifests.items()
        ]
        """The models in the configuration's folders."""

    def configure(self, config: NodeConfig, full_reference_s: float) -> None:
        """Load and compute with this configuration from now on.

        `full_reference_s`: the time of the first model on this host. Raises like
        `WorkerSupervisor.configure` and `NodeConfig.compute_slowdown`, and then changes nothing.
        """
        self.workers.configure(config, config.find_emulated_slowdown(full_reference_s))
        self._config = config

    def plan(
        self, manifests: Sequence[Manifest], allowance: Allowance, *, can_fetch: bool
    ) -> list[MemoryPlan]:
        """Plan which variants of each model of a release to load.

        These are the allowed variants, and on a real device only those that fit. The first model
        comes first. Without `can_fetch`, a device leaves out the variants that it has never
        fetched.
        """
        if self._config.tier != "device" or self._config.machine.emulated:
            return [
                MemoryPlan(each.list_allowed_variants(allowance, self._config.tier))
                for each in manifests
            ]

        free_bytes = read_free_memory_bytes()
        plans = []
        for index, manifest in enumerate(manifests):
            later_bytes = sum(
                info.size_bytes
                for each in manifests[index + 1 :]
                for info in each.variants.values()
            )
            unavailable = () if can_fetch else self._list_unfetched(manifest)
            wanted = manifest.list_allowed_variants(allowance)
            loaded = self._find_loaded(manifest) or NOTHING_LOADED
            plans.append(
                plan_memory(
                    manifest,
                    wanted,
                    free_bytes,
                    loaded,
                    later_bytes=later_bytes,
                    unavailable=unavailable,
                )
            )
            free_bytes -= plans[-1].added_bytes
        return plans

    def _list_unfetched(self, manifest: Manifest) -> list[str]:
        unfetched = []
        for name in manifest.variants:
            files = list_files(
                manifest, self._config.tier, absent=manifest.variants.keys() - {name}
            )
            if not all(self.store.count_bytes(file.sha256) for file in files):
                unfetched.append(name)
        return unfetched

    @property
    def lacks_variants(self) -> bool:
        """Whether a loaded model has variants that did not fit."""
        return any(call.plan and call.plan.absent for call in list(self.workers.models.values()))

    def prepare(self, session: Session | None, manifest: Manifest, plan: MemoryPlan) -> ModelCopied:
        """Fetch a version of a model and load the planned variants, unless the node has them.

        `session` leads to the controller. It is None when a node starts again with the release on
        its disk. An edge or cloud is then "hurried", unless the site emulates something: it loads
        only whole networks, so that it serves sooner. Its SpeedMeter loads the other segments
        later. The returned event tells the node that it has the model.
        Raises the errors of `ensure_file` and of `WorkerSupervisor.call`.
        """
        config = self._config
        is_hurried = (
            session is None and config.tier != "device" and not config.topology.describe_emulation()
        )
        for file in list_files(manifest, config.tier, plan.absent):
            # `ensure_file` also verifies a stored file. A hurried node skips the full model's
            # weights, which the engine verifies on use.
            is_skipped = is_hurried and file == manifest.variants[manifest.full_variant].weights
            if not is_skipped or self.store.count_bytes(file.sha256) != file.num_bytes:
                ensure_file(session, file, self.store)

        return_free_memory()
        key = f"{manifest.model}@{manifest.version}"
        if self.is_loaded(manifest, plan):
            # This manifest may have newer measurements than the engine's.
            return ModelCopied(key=key, manifest=manifest)
        return self._load(LoadModel(key, manifest, plan=plan, is_hurried=is_hurried))

    def restore_files(self, session: Session) -> None:
        """Fetch the loaded models' files that are missing or damaged. Raises like `ensure_file`."""
        for call in reversed(list(self.workers.models.values())):  # the controller has the newest
            if call.plan is not None:
                for file in list_files(call.manifest, self._config.tier, call.plan.absent):
                    ensure_file(session, file, self.store)

    def is_loaded(self, manifest: Manifest, plan: MemoryPlan) -> bool:
        """Whether the worker has this version as planned."""
        loaded = self._find_loaded(manifest)
        return (
            loaded is not None
            and set(plan.variants) <= set(loaded.variants)
            and plan.absent == loaded.absent
        )

    def _find_loaded(self, manifest: Manifest) -> MemoryPlan | None:
        call = self.workers.models.get(f"{manifest.model}@{manifest.version}")
        return call.plan if call else None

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
