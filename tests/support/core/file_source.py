"""A peer that serves one file in chunks."""

from __future__ import annotations

import hashlib
import math
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from drlctl.runtime.artifacts.manifest import StoredFile
from drlctl.runtime.errors import PeerLost
from drlctl.runtime.messages import CHUNK_BYTES, Chunk, ChunkQuery

DATA = random.Random(0).randbytes(100 * CHUNK_BYTES + 1)
FILE = StoredFile(path="file", sha256=hashlib.sha256(DATA).hexdigest(), num_bytes=len(DATA))


@dataclass
class Source:
    """A session with a controller that has FILE, behind a link with an endless buffer.

    It is lost after some queries.
    """

    num_chunks: float = math.inf
    bytes_per_s: float = 1e9
    longer_from_s: float = math.inf
    loss: float = 0.0
    asked: list[int] = field(default_factory=list)
    on_query: Callable[[ChunkQuery], None] = lambda _: None
    waits_s: list[float] = field(default_factory=list)
    """The backlog of the link after each query."""
    now_s: float = 0.0
    address = "the source"

    def __post_init__(self) -> None:
        self._free_at_s = 0.0
        self._arriving: deque[tuple[float, ChunkQuery]] = deque()
        self._draw = random.Random(0)

    def send(self, query: ChunkQuery) -> None:
        if len(self.asked) >= self.num_chunks:
            raise PeerLost("lost")
        self.asked.append(query.offset)
        self.on_query(query)
        self._free_at_s = max(self._free_at_s, self.now_s) + query.max_bytes / self.bytes_per_s
        self.waits_s.append(self._free_at_s - self.now_s)
        if self._draw.random() >= self.loss:
            self._arriving.append(
                (self._free_at_s + (0.2 if self.now_s > self.longer_from_s else 0.1), query)
            )

    def receive(self, timeout_s: float) -> tuple[Chunk, list[np.ndarray]] | None:
        if not self._arriving or self._arriving[0][0] > self.now_s + timeout_s:
            self.now_s += timeout_s
            return None
        self.now_s, query = self._arriving.popleft()
        data = np.frombuffer(DATA, np.uint8)[query.offset :][: query.max_bytes]
        return Chunk(sha256=FILE.sha256, offset=query.offset, num_bytes=len(DATA)), [data]
