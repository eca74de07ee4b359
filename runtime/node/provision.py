"""The models of a node at its start, from local folders or from the node above, and those that it copies while it serves.

If the node above is away, the node starts with the models that it fetched at an earlier start.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from drlctl.runtime.artifacts.fetch import fetch_manifest, fetch_segments
from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, Manifest, StoredFile, load_manifest, parse_manifest
from drlctl.runtime.artifacts.segments import all_segments, files_of
from drlctl.runtime.artifacts.store import ArtifactStore, StoredModel, manifest_file
from drlctl.runtime.errors import DrlctlError, InvalidConfig, NotAllowed, OtherVersion, PeerError, PeerLost
from drlctl.runtime.files import cache_dir
from drlctl.runtime.inference.batch_cost import fixed_fractions
from drlctl.runtime.inference.batching import NO_BATCHING, BatchingConfig
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.providers import CPU
from drlctl.runtime.messages import Message, Tier
from drlctl.runtime.node.config import ModelSources
from drlctl.runtime.pictures import load_formats
from drlctl.runtime.protocol.events import ModelCopied
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from drlctl.runtime.transport.session import CONNECT_S, Session
from drlctl.runtime.transport.sockets import Context

log = logging.getLogger(__name__)

SEARCH_S = 30.0
"""Longest search of a device for an edge from which to fetch its models."""
OFFER_S = 1.0
SEARCH_PAUSE_S = 0.1

Found = dict[str, tuple[Manifest, StoredFile]]
"""Model -> its manifest, and the file of that."""


class Provision(msgspec.Struct, frozen=True, kw_only=True):
    """The models of a node."""

    engines: dict[str, Engine]
    """By `HostedModel.key`. Other threads add to it."""
    manifests: dict[str, StoredFile]
    """Model -> its manifest file."""
    store: ArtifactStore
    model_memory: ModelMemory | None
    """None if all models stay in memory."""
    tier: Tier
    providers: tuple[str, ...]
    max_threads: int
    batching: BatchingConfig

    @property
    def models(self) -> list[Manifest]:
        """Their manifests."""
        return [engine.manifest for engine in self.engines.values()]

    @property
    def in_memory(self) -> bool:
        """Whether all models stay in memory."""
        return self.model_memory is None

    def prepare(self, session: Session | None, manifest: Manifest, file: StoredFile, key: str) -> tuple[ModelCopied, Engine]:
        """Fetch a version of a model and load it, while the node serves. The caller adds its engine under `ModelCopied.key`.

        That is `key`, unless the node has the version. `file`: that of the manifest. Raises the errors of `fetch_file` and of Engine.
        """
        segments = all_segments(manifest, self.tier)
        files = {one.sha256: one.num_bytes for segment in segments for one in files_of(manifest, segment)}
        fetched_bytes = sum(num_bytes for sha256, num_bytes in files.items() if not self.store.has(sha256))
        fetch_segments(session, manifest, segments, self.store)
        for known, engine in self.engines.copy().items():
            if engine.manifest.version == manifest.version:
                fractions = {}
                key = known
                break
        else:
            engine = Engine(StoredModel(manifest, self.store), providers=self.providers, max_threads=self.max_threads)
            if self.in_memory:
                engine.preload(self.tier)
            if manifest.pictures is not None:
                load_formats()
            fractions = fixed_fractions(engine, self.batching, self.tier)
        copied = ModelCopied(key=key, manifest=engine.manifest, file=file, fetched_bytes=fetched_bytes, fixed_fractions=fractions, at_s=0.0)
        return copied, engine


class StoppableSession(Session):
    """A session that sends nothing once `stopping` is set, so that a long download can be ended."""

    def __init__(self, context: Context, address: str, stopping: threading.Event) -> None:
        super().__init__(context, address)
        self._stopping = stopping

    def send(self, message: Message, *tensors: np.ndarray, timeout_s: float = CONNECT_S) -> None:
        """As `Session.send`."""
        if self._stopping.is_set():
            raise PeerLost("the download was stopped")
        super().send(message, *tensors, timeout_s=timeout_s)


def provide(
    sources: ModelSources,
    tier: Tier,
    memory_bytes: int | None,
    context: Context,
    upstream: str | Callable[[], Sequence[str]],
    providers: tuple[str, ...] = (CPU,),
    origin: str = "",
    max_threads: int = 1,
    batching: BatchingConfig = NO_BATCHING,
) -> Provision:
    """Get the manifests, and load all models if `preload` is set. Blocks until that is done. `providers` and `max_threads` as in Engine.

    `upstream`: the node above, or edges as in `edge_with`. `origin` as in NodeConfig.
    Raises UnknownModel, PeerLost, WrongContent and NotStored like `fetch_manifest`; InvalidConfig if models must be fetched without a
    node above, or if all models do not fit into memory.
    """
    folders = [Path(folder) for folder in sources.model_dirs]
    store = ArtifactStore(Path(sources.store_dir) if sources.store_dir else cache_dir() / "fetched", sources.store_bytes, folders)
    found = {manifest.model: (manifest, manifest_file(folder)) for folder, manifest in _manifests(folders)}
    to_fetch = [name for name in sources.models if name not in found]
    preload = sources.preload if sources.preload is not None else not to_fetch and memory_bytes is None
    if to_fetch:
        if not upstream:
            raise InvalidConfig(f"cannot fetch {', '.join(to_fetch)} without a node above: set model_dirs or upstream")
        found |= _Fetcher(to_fetch, store, origin, tier if preload else None).fetch_or_recall(context, upstream)
    engines = {
        name: Engine(StoredModel(manifest, store), providers=providers, max_threads=max_threads) for name, (manifest, _) in found.items()
    }
    model_memory = ModelMemory([manifest for manifest, _ in found.values()], memory_bytes)
    if preload:
        for engine in engines.values():
            _load_all(engine, tier, model_memory)
    bounded = memory_bytes is not None or not preload
    files = {name: file for name, (_, file) in found.items()}
    return Provision(
        engines=engines,
        manifests=files,
        store=store,
        model_memory=model_memory if bounded else None,
        tier=tier,
        providers=providers,
        max_threads=max_threads,
        batching=batching,
    )


class _Fetcher(NamedTuple):
    """Gets the models that are in no folder."""

    models: list[str]
    store: ArtifactStore
    origin: str
    whole_for: Tier | None
    """The tier whose segments are all needed now; None if only the manifests are."""

    def fetch_or_recall(self, context: Context, upstream: str | Callable[[], Sequence[str]]) -> Found:
        recalled = {model: found for model in self.models if (found := self._recall(model)) is not None}
        has_all = len(recalled) == len(self.models)
        try:
            address = (
                upstream if isinstance(upstream, str) else edge_with(self.models, context, upstream, CONNECT_S if has_all else SEARCH_S)
            )
            with Session(context, address) as session:
                return {model: self._fetch(session, model) for model in self.models}
        except (PeerLost, NotAllowed, OtherVersion) as exc:
            if not has_all:
                raise
            log.warning("starting with the models that were fetched before: %s", exc)
            return recalled

    def _fetch(self, session: Session, model: str) -> tuple[Manifest, StoredFile]:
        manifest, file = fetch_manifest(session, model, self.store)
        if self.whole_for is not None:
            fetch_segments(session, manifest, all_segments(manifest, self.whole_for), self.store)
        self.store.set_name(f"{self.origin} {model}", file.sha256)
        return manifest, file

    def _recall(self, model: str) -> tuple[Manifest, StoredFile] | None:
        """The model as it was fetched last; None if a file that is needed now is missing."""
        sha256 = self.store.named(f"{self.origin} {model}")
        data = self.store.read(sha256) if sha256 else None
        if data is None:
            return None
        try:
            manifest = parse_manifest(data, f"the stored manifest of {model!r}")
        except DrlctlError as exc:  # another version of drlctl has stored it
            log.debug("%s", exc)
            return None
        segments = all_segments(manifest, self.whole_for) if self.whole_for is not None else []
        if not all(self.store.has(file.sha256) for segment in segments for file in files_of(manifest, segment)):
            return None
        return manifest, StoredFile(path=MANIFEST_NAME, sha256=sha256, num_bytes=len(data))


def edge_with(models: Collection[str], context: Context, edges: Callable[[], Sequence[str]], limit_s: float = SEARCH_S) -> str:
    """The first edge that offers these models. `edges` returns the trusted addresses that are known so far.

    Raises PeerLost after `limit_s`.
    """
    until_s = time.monotonic() + limit_s
    troubles = dict[str, str]()
    while time.monotonic() < until_s:
        for address in edges():
            try:
                with Session(context, address) as session:
                    offer = session.offer(OFFER_S)
            except (PeerError, NotAllowed) as exc:
                troubles[address] = str(exc)
                continue
            if not offer.stopping and all(model in offer.models for model in models):
                return address
            troubles[address] = f"{offer.name} is stopping" if offer.stopping else f"{offer.name} has {', '.join(offer.models)}"
        time.sleep(SEARCH_PAUSE_S)
    found = "; ".join(troubles.values()) or "start one with --announce, and run `drlctl keys allow NAME KEY --role edge` here"
    raise PeerLost(f"found no edge with {', '.join(models)} within {limit_s:g} s: {found}")


def first_model(sources: ModelSources) -> str:
    """The model to which a node's emulation and fallback refer. Raises InvalidConfig for none, and errors of `load_manifest`."""
    if sources.model_dirs:
        return load_manifest(Path(sources.model_dirs[0])).model
    if not sources.models:
        raise InvalidConfig("a node needs at least one model: set model_dirs or models")
    return sources.models[0]


def _manifests(folders: list[Path]) -> Iterator[tuple[Path, Manifest]]:
    for folder in folders:
        yield folder, load_manifest(folder)


def _load_all(engine: Engine, tier: Tier, model_memory: ModelMemory) -> None:
    manifest = engine.manifest
    segments = all_segments(manifest, tier)
    if model_memory.admit(segments, {*model_memory}) is None:
        raise InvalidConfig(
            f"{manifest.model} does not fit into model_memory_bytes = {model_memory.max_bytes} on the {tier}:"
            " remove preload = true, or allow more memory"
        )
    for segment in segments:
        engine.load(segment.variant, segment.start, segment.stop, segment.exit)
    engine.free_file_contents()
