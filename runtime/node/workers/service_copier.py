"""The thread of an edge that copies the models and the result cache of another edge, while both go on serving."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from drlctl.runtime.artifacts.fetch import ANSWER_S, fetch_manifest
from drlctl.runtime.errors import DrlctlError, InvalidModel, MalformedMessage
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.inference.cache.pages import read_page
from drlctl.runtime.messages import CachePage, CacheQuery, Offer
from drlctl.runtime.node.provision import Provision, StoppableSession
from drlctl.runtime.protocol.events import AnswersCopied, Copied, CopyEnded, CopyService, ModelCopied
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

PAGE_PAUSE_S = 0.002
"""Time between two looks whether the node has stored a page of the cache. Requests go first."""


class ServiceCopier(JobThread[CopyService, Copied]):
    """Performs CopyService. It adds the engines of new models to the provision. The node sets the time of its events."""

    def __init__(self, context: Context, provision: Provision, wake: Callable[[], None]) -> None:
        super().__init__("copier", self._copy, wake)
        self._context = context
        self._provision = provision

    def _copy(self, job: CopyService) -> CopyEnded:
        try:
            with StoppableSession(self._context, job.source, self.stopping) as session:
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
        manifest, file = fetch_manifest(session, model, self._provision.store)
        own = [engine.manifest.version for engine in self._provision.engines.copy().values() if engine.manifest.model == model]
        if own and manifest.version not in own:
            raise InvalidModel(
                f"it serves another version of {model}, {own[0]}, and the old edge {manifest.version};"
                " start it with the same files as the old edge, or without this model"
            )
        copied, engine = self._provision.prepare(session, manifest, file, model)
        self._provision.engines[copied.key] = engine
        return msgspec.structs.replace(copied, loaded=offer.load.nodes[0].loaded if offer.load.nodes else ())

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
