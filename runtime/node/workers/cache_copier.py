"""The thread of an edge that copies the result cache of another edge, while both go on serving."""

from __future__ import annotations

from collections.abc import Callable

from drlctl.runtime.artifacts.fetch import ANSWER_S
from drlctl.runtime.errors import DrlctlError, MalformedMessage
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.inference.cache.pages import read_page
from drlctl.runtime.messages import CachePage, CacheQuery
from drlctl.runtime.node.provision import StoppableSession
from drlctl.runtime.protocol.events import AnswersCopied, Copied, CopyCache, CopyEnded
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

PAGE_PAUSE_S = 0.002
"""Time between two checks of whether the node has stored a copied page of the cache. Requests have priority."""


class CacheCopier(JobThread[CopyCache, Copied]):
    """Performs the instruction CopyCache: it asks the other edge for its cached answers, page by page.

    An edge numbers the answers as it stores them, and a copy continues `after` such a number. Each page becomes an event for this node,
    and CopyEnded is the last event. They have `at_s=0.0`, because the node sets their time.
    """

    def __init__(self, context: Context, wake: Callable[[], None]) -> None:
        super().__init__("copier", self._copy, wake)
        self._context = context

    def _copy(self, job: CopyCache) -> CopyEnded:
        try:
            with StoppableSession(self._context, job.source, self.stopping) as session:
                self._copy_cache(session, job.after)
        except Exception as exc:  # noqa: BLE001  # whatever the other edge sends must end the copy only, not the node
            return CopyEnded(error=str(exc) if isinstance(exc, DrlctlError) else f"{type(exc).__name__}: {exc}", at_s=0.0)
        return CopyEnded(at_s=0.0)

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
        """Hand a page to the node, and wait until the node has taken it from `done`."""
        self.done.append(event)
        self._wake()
        while self.done and not self.stopping.wait(PAGE_PAUSE_S):
            continue
