"""The thread of the controller that reads the files of releases for its nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

import numpy as np

from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.messages import Chunk, ChunkQuery, NotHere
from drlctl.runtime.messages.artifacts import MAX_ASKED_CHUNKS

MAX_READS = 2 * MAX_ASKED_CHUNKS
"""Most queries of one key that wait.

Further ones are dropped, so that other nodes need not wait behind them. Nodes repeat them.
"""


FileReply = tuple[bytes, Chunk | NotHere, list[np.ndarray]]
"""A node's connection, a message for it, and its tensors."""


class FileServer:
    """Answers ChunkQuery from a store. One thread calls its methods."""

    def __init__(self, store: ArtifactStore, wake: Callable[[], None]) -> None:
        self._store = store
        self._thread = JobThread("files", self._read, wake)
        self._num_reads = Counter[str]()

    def ask(self, asker: str, connection: bytes, query: ChunkQuery) -> None:
        """Begin to read. `asker` is the same for all connections of a key."""
        if self._num_reads[asker] < MAX_READS:
            self._num_reads[asker] += 1
            self._thread.submit((asker, connection, query))

    def answers(self) -> Iterator[FileReply]:
        """Remove and yield the replies that are ready."""
        while self._thread.done:
            asker, reply = self._thread.done.popleft()
            self._num_reads[asker] -= 1
            yield reply

    def close(self) -> None:
        """Stop the thread."""
        self._thread.close()

    def _read(self, job: tuple[str, bytes, ChunkQuery]) -> tuple[str, FileReply]:
        asker, connection, query = job
        part = self._store.read_part(query.sha256, query.offset, query.max_bytes)
        if part is None:
            return asker, (connection, NotHere(sha256=query.sha256), [])
        data, num_bytes = part
        chunk = Chunk(sha256=query.sha256, offset=query.offset, num_bytes=num_bytes)
        return asker, (connection, chunk, [np.frombuffer(data, np.uint8)])
