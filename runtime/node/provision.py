"""The models of a node at its start: from local folders, or fetched from the node above."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec

from drlctl.runtime.artifacts.fetch import fetch_manifest, fetch_segments
from drlctl.runtime.artifacts.manifest import Manifest, StoredFile, load_manifest
from drlctl.runtime.artifacts.segments import Segment, all_segments
from drlctl.runtime.artifacts.store import ArtifactStore, StoredModel, manifest_file
from drlctl.runtime.errors import InvalidConfig, NotAllowed, PeerError, PeerLost
from drlctl.runtime.files import cache_dir
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.providers import CPU
from drlctl.runtime.messages import Tier
from drlctl.runtime.node.config import ModelSources
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

SEARCH_S = 30.0
"""Longest search of a device for an edge from which to fetch its models."""
OFFER_S = 1.0
SEARCH_PAUSE_S = 0.1


class Provision(msgspec.Struct, frozen=True, kw_only=True):
    """The models of a node."""

    engines: dict[str, Engine]
    manifests: dict[str, StoredFile]
    """Model -> its manifest file."""
    store: ArtifactStore
    model_memory: ModelMemory | None
    """None if all models stay in memory."""

    @property
    def in_memory(self) -> bool:
        """Whether all models stay in memory."""
        return self.model_memory is None


def provide(
    sources: ModelSources,
    tier: Tier,
    memory_bytes: int | None,
    context: Context,
    upstream: str | Callable[[], Sequence[str]],
    providers: tuple[str, ...] = (CPU,),
) -> Provision:
    """Get the manifests, and load all models if `preload` is set. Blocks until that is done. `providers` as in Engine.

    `upstream`: the node above, or edges as in `edge_with`.
    Raises UnknownModel, PeerLost, WrongContent and NotStored like `fetch_manifest`; InvalidConfig if models must be fetched without a
    node above, or if all models do not fit into memory.
    """
    folders = [Path(folder) for folder in sources.model_dirs]
    store = ArtifactStore(Path(sources.store_dir) if sources.store_dir else cache_dir() / "fetched", sources.store_bytes, folders)
    found = {manifest.model: (manifest, manifest_file(folder)) for folder, manifest in _manifests(folders)}
    to_fetch = [name for name in sources.models if name not in found]
    preload = sources.preload if sources.preload is not None else bool(folders) and not to_fetch and memory_bytes is None
    with ExitStack() as stack:
        session = None
        if to_fetch:
            if not upstream:
                raise InvalidConfig(f"cannot fetch {', '.join(to_fetch)} without a node above: set model_dirs or upstream")
            address = upstream if isinstance(upstream, str) else edge_with(to_fetch, context, upstream)
            session = stack.enter_context(Session(context, address))
            found.update((name, fetch_manifest(session, name, store)) for name in to_fetch)
        engines = {name: Engine(StoredModel(manifest, store), providers=providers) for name, (manifest, _) in found.items()}
        model_memory = ModelMemory([manifest for manifest, _ in found.values()], memory_bytes)
        if preload:
            for manifest, _ in found.values():
                _load_all(manifest, tier, engines[manifest.model], model_memory, store, session if manifest.model in to_fetch else None)
    bounded = memory_bytes is not None or not preload
    files = {name: file for name, (_, file) in found.items()}
    return Provision(engines=engines, manifests=files, store=store, model_memory=model_memory if bounded else None)


def edge_with(models: Collection[str], context: Context, edges: Callable[[], Sequence[str]]) -> str:
    """The first edge that offers these models. `edges` returns the trusted addresses that are known so far.

    Raises PeerLost after SEARCH_S.
    """
    until_s = time.monotonic() + SEARCH_S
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
    raise PeerLost(f"found no edge with {', '.join(models)} within {SEARCH_S:g} s: {found}")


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


def _load_all(
    manifest: Manifest, tier: Tier, engine: Engine, model_memory: ModelMemory, store: ArtifactStore, session: Session | None
) -> None:
    segments: list[Segment] = all_segments(manifest, tier)
    if model_memory.admit(segments, {*model_memory}) is None:
        raise InvalidConfig(
            f"{manifest.model} does not fit into model_memory_bytes = {model_memory.max_bytes} on the {tier}:"
            " remove preload = true, or allow more memory"
        )
    if session is not None:
        fetch_segments(session, manifest, segments, store)
    for segment in segments:
        engine.load(segment.variant, segment.start, segment.stop, segment.exit)
