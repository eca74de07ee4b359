"""The thread of an edge that copies the models and the result cache of another edge, while both go on serving."""

from __future__ import annotations

import threading
from collections.abc import Callable

import numpy as np

from drlctl.runtime.artifacts.fetch import ANSWER_S, fetch_manifest, fetch_segments
from drlctl.runtime.artifacts.segments import all_segments, files_of
from drlctl.runtime.artifacts.store import StoredModel
from drlctl.runtime.errors import DrlctlError, InvalidModel, MalformedMessage, PeerLost
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.host.limits import usable_cores
from drlctl.runtime.inference.batch_cost import fixed_fractions
from drlctl.runtime.inference.cache.pages import read_page
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import CachePage, CacheQuery, Message, Offer
from drlctl.runtime.node.provision import Provision
from drlctl.runtime.pictures import load_formats
from drlctl.runtime.protocol.events import AnswersCopied, Copied, CopyEnded, CopyService, ModelCopied
from drlctl.runtime.topology import TierConfig
from drlctl.runtime.transport.session import CONNECT_S, Session
from drlctl.runtime.transport.sockets import Context

PAGE_PAUSE_S = 0.002
"""Time between two looks whether the node has stored a page of the cache. Requests go first."""


class _StoppableSession(Session):
    """A session that sends nothing once the node stops, so that a long download does not keep the process alive."""

    def __init__(self, context: Context, address: str, stopping: threading.Event) -> None:
        super().__init__(context, address)
        self._stopping = stopping

    def send(self, message: Message, *tensors: np.ndarray, timeout_s: float = CONNECT_S) -> None:
        if self._stopping.is_set():
            raise PeerLost("the edge is stopping")
        super().send(message, *tensors, timeout_s=timeout_s)


class ServiceCopier(JobThread[CopyService, Copied]):
    """Performs CopyService. It adds the engines of new models to the provision. The node sets the time of its events."""

    def __init__(self, context: Context, provision: Provision, tier: TierConfig, wake: Callable[[], None]) -> None:
        super().__init__("copier", self._copy, wake)
        self._context = context
        self._provision = provision
        self._tier = tier

    def _copy(self, job: CopyService) -> CopyEnded:
        try:
            with _StoppableSession(self._context, job.source, self.stopping) as session:
                if job.with_models:
                    offer = session.offer()
                    for model in offer.models:
                        self._report(self._copy_model(session, model, offer))
                if job.after is not None:
                    self._copy_cache(session, job.after)
        except Exception as exc:  # noqa: BLE001  # any error of ONNX Runtime must end the move only, not the node
            return CopyEnded(error=str(exc) if isinstance(exc, DrlctlError) else f"{type(exc).__name__}: {exc}", at_s=0.0)
        return CopyEnded(at_s=0.0)

    def _copy_model(self, session: Session, model: str, offer: Offer) -> ModelCopied:
        store = self._provision.store
        known = self._provision.engines.get(model)
        manifest, file = fetch_manifest(session, model, store)
        if known is not None and known.manifest.version != manifest.version:
            raise InvalidModel(
                f"it serves another version of {model}, {known.manifest.version}, and the old edge {manifest.version};"
                " start it with the same files as the old edge, or without this model"
            )
        segments = all_segments(manifest, "edge")
        missing = {one.sha256: one.num_bytes for segment in segments for one in files_of(manifest, segment) if not store.has(one.sha256)}
        fetch_segments(session, manifest, segments, store)
        max_threads = self._tier.threads_on(usable_cores())
        engine = known or Engine(StoredModel(manifest, store), providers=self._tier.provider_order, max_threads=max_threads)
        if self._provision.in_memory:
            engine.preload("edge")
        if manifest.pictures is not None:
            load_formats()
        fractions = fixed_fractions(engine, self._tier.batching) if known is None else {}
        self._provision.engines[model] = engine
        loaded = offer.load.nodes[0].loaded if offer.load.nodes else ()
        return ModelCopied(
            manifest=engine.manifest, file=file, fetched_bytes=sum(missing.values()), fixed_fractions=fractions, loaded=loaded, at_s=0.0
        )

    def _copy_cache(self, session: Session, after: int) -> None:
        while True:
            page, tensors = session.ask(CacheQuery(request_id=after, after=after), CachePage, ANSWER_S)
            if len(tensors) != 1 or (page.has_more and page.last <= after):
                raise MalformedMessage(f"expected the cached answers after {after}, got {len(tensors)} pages up to {page.last}")
            self._report(AnswersCopied(answers=read_page(tensors[0].tobytes()), last=page.last, at_s=0.0))
            if not page.has_more:
                return
            after = page.last

    def _report(self, event: Copied) -> None:
        self.done.append(event)
        self._wake()
        while self.done and not self.stopping.wait(PAGE_PAUSE_S):
            continue
