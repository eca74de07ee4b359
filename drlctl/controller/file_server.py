"""The thread of the controller that reads the files of releases for its nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np

from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.messages import Chunk, ChunkQuery, NotHere
from drlctl.runtime.messages.artifacts import MAX_ASKED_CHUNKS

MAX_READS = 2 * MAX_ASKED_CHUNKS
"""Most queries of one key that wait.  Further ones are dropped, so that other nodes need not wait behind them.  Nodes repeat them."""


class _Question(NamedTuple):
    asker: str
    connection: bytes
    query: ChunkQuery


class FileAnswer(NamedTuple):
    """A message for a node, and its tensors."""

    connection: bytes
    message: Chunk | NotHere
    tensors: list[np.ndarray]


class FileServer:
    """Answers ChunkQuery from a store.  One thread calls its methods."""

    def __init__(self, store: ArtifactStore, wake: Callable[[], None]) -> None:
        self._store = store
        self._thread = JobThread[_Question, tuple[str, FileAnswer]]("files", lambda job: (job.asker, self._read(job)), wake)
        self._num_reads = Counter[str]()

    def ask(self, asker: str, connection: bytes, query: ChunkQuery) -> None:
        """Begin to read.  `asker` is the same for all connections of a key."""
        if self._num_reads[asker] < MAX_READS:
            self._num_reads[asker] += 1
            self._thread.submit(_Question(asker, connection, query))

    def answers(self) -> Iterator[FileAnswer]:
        """Remove and yield the answers that are ready."""
        while self._thread.done:
            asker, answer = self._thread.done.popleft()
            self._num_reads[asker] -= 1
            yield answer

    def close(self) -> None:
        """Stop the thread."""
        self._thread.close()

    def _read(self, job: _Question) -> FileAnswer:
        query = job.query
        part = self._store.read_part(query.sha256, query.offset, query.max_bytes)
        if part is None:
            return FileAnswer(job.connection, NotHere(sha256=query.sha256), [])
        chunk = Chunk(sha256=query.sha256, offset=query.offset, num_bytes=part.num_bytes)
        return FileAnswer(job.connection, chunk, [np.frombuffer(part.data, np.uint8)])
