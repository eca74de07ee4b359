"""Download of model files from the node above: in chunks, a few files at once, each verified by its hash.

    want ──► ChunkQuery ◄──► Chunk ... last Chunk ──► KeepFile ──► FileKept ──► ended
              ▲    │ NotHere, or no node above: failed                │ wrong hash
              └────┴──────────── second attempt from the start ◄──────┘

A download continues when the request that started it has ended, so that later requests find the file.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

import numpy as np

from drlctl.runtime.messages import CHUNK_BYTES, MAX_FILE_BYTES, Chunk, ChunkQuery, NotHereReason, Status
from drlctl.runtime.protocol.events import FileKept, Instruction, KeepFile
from drlctl.runtime.protocol.peers.table import Peers
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload
from drlctl.runtime.transport.retry import RetransmissionTimer

MAX_ACTIVE = 4
"""Parallel downloads. Several keep the link busy while each waits for its next chunk. More would delay the first files."""
ASK_AGAIN_S = 2.0
"""A chunk is requested again after this time. It may be lost, the link may be slow, or the node above may still be fetching the file.

The time grows (runtime/transport/retry.py), because a chunk that is requested twice is sent twice and delays everything behind it."""
ATTEMPTS = 2
"""Attempts for a file whose bytes do not match its hash."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trouble:
    """Why a file, or a segment that needs it, is unavailable."""

    reason: NotHereReason
    message: str

    @property
    def status(self) -> Status:
        """Status of a request that needs the file."""
        return self.reason if self.reason in ("peer_lost", "overload") else "internal"


@dataclass(slots=True)
class _Fetch:
    num_bytes: int | None
    """Expected size; None until the first chunk has it."""
    timer: RetransmissionTimer
    chunks: list[bytes] = field(default_factory=list)
    num_received: int = 0
    active: bool = False
    """Whether its chunks are being requested; else it waits for one of the parallel downloads."""
    keeping: bool = False
    """All chunks have arrived and are being verified and stored."""
    attempt: int = 1


class Downloads:
    """Downloads from the node above. `take_ended` returns those that have ended."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._fetches: dict[str, _Fetch] = {}
        self._wait_s = ASK_AGAIN_S
        """The last download's wait for a chunk, with which the next one starts."""
        self._ended: list[tuple[str, Trouble | None]] = []
        self.counters: Counter[str] = Counter()

    def want(self, sha256: str, num_bytes: int | None, at_s: float) -> list[Instruction]:
        """Start to download a file unless it is being downloaded. `num_bytes`: its size, if known."""
        if sha256 in self._fetches:
            return []
        if self._peers.up is None:
            self._end(sha256, Trouble(reason="unknown", message=f"file {sha256[:12]} is not here, and there is no node above"))
            return []
        if not self._peers.up.is_reachable:
            self._end(sha256, Trouble(reason="peer_lost", message=f"file {sha256[:12]} is not here, and the node above is unreachable"))
            return []
        self._fetches[sha256] = _Fetch(num_bytes, RetransmissionTimer(ASK_AGAIN_S, self._wait_s, MAX_ACTIVE))
        return self._start_more(at_s)

    def take_ended(self) -> list[tuple[str, Trouble | None]]:
        """The downloads that have ended since the last call: (hash, None if the file is here now)."""
        ended = self._ended
        self._ended = []
        return ended

    # ------------------------------------------------------------ from above

    def on_chunk(self, chunk: Chunk, payload: Payload, at_s: float) -> list[Instruction]:
        """A chunk arrived. Chunks that are not expected are counted and ignored."""
        fetch = self._fetches.get(chunk.sha256)
        if fetch is None or fetch.keeping or not fetch.active or chunk.offset != fetch.num_received:
            self.counters["late_chunks"] += 1
            return []
        data = _bytes_of(payload)
        expected = fetch.num_bytes if fetch.num_bytes is not None else min(chunk.num_bytes, MAX_FILE_BYTES)
        due = min(CHUNK_BYTES, expected - chunk.offset)
        if data is None or chunk.num_bytes != expected or len(data) != due:
            return self._wrong(chunk.sha256, fetch, f"got a chunk at {chunk.offset} of {chunk.num_bytes} bytes, expected {expected}", at_s)
        fetch.timer.answered(at_s)
        self._wait_s = fetch.timer.wait_s
        fetch.num_bytes = expected
        fetch.chunks.append(data)
        fetch.num_received += len(data)
        self.counters["fetched_bytes"] += len(data)
        if fetch.num_received < expected:
            return [self._ask(chunk.sha256, fetch, at_s)]
        fetch.keeping, chunks, fetch.chunks = True, tuple(fetch.chunks), []
        return [KeepFile(sha256=chunk.sha256, chunks=chunks)]

    def on_not_here(self, sha256: str, trouble: Trouble, at_s: float) -> list[Instruction]:
        """The node above does not have the file."""
        if sha256 not in self._fetches:
            return []
        self._end(sha256, trouble)
        return self._start_more(at_s)

    def on_kept(self, event: FileKept) -> list[Instruction]:
        """A complete file was verified and stored, or refused."""
        fetch = self._fetches.get(event.sha256)
        if fetch is None:
            return []
        if event.reason == "corrupt":
            return self._wrong(event.sha256, fetch, event.error, event.at_s)
        trouble = Trouble(reason=event.reason, message=event.error) if event.reason is not None else None
        self.counters["fetched_files" if trouble is None else "unkept_files"] += 1
        self._end(event.sha256, trouble)
        return self._start_more(event.at_s)

    # ------------------------------------------------------------ time

    def tick(self, at_s: float) -> list[Instruction]:
        """Request overdue chunks again. If the node above is unreachable, all downloads fail."""
        if not self._fetches or self._peers.up is None:
            return []
        if not self._peers.up.is_reachable:
            for sha256 in [sha256 for sha256, fetch in self._fetches.items() if not fetch.keeping]:
                self._end(sha256, Trouble(reason="peer_lost", message=f"lost the node above while it sent file {sha256[:12]}"))
            return []
        overdue = [(sha256, fetch) for sha256, fetch in self._fetches.items() if _due_s(fetch) <= at_s]
        for _, fetch in overdue:
            fetch.timer.send_again(at_s)
        return [self._query(sha256, fetch) for sha256, fetch in overdue]

    @property
    def next_tick_at_s(self) -> float:
        """When the next chunk is overdue."""
        return min(map(_due_s, self._fetches.values()), default=np.inf) if self._fetches else np.inf

    # ------------------------------------------------------------ details

    def _start_more(self, at_s: float) -> list[Instruction]:
        active = sum(fetch.active for fetch in self._fetches.values())
        waiting = [(sha256, fetch) for sha256, fetch in self._fetches.items() if not fetch.active]
        return [self._ask(sha256, fetch, at_s) for sha256, fetch in waiting[: max(0, MAX_ACTIVE - active)]]

    def _ask(self, sha256: str, fetch: _Fetch, at_s: float) -> Instruction:
        fetch.active = True
        fetch.timer.send(at_s)
        return self._query(sha256, fetch)

    def _query(self, sha256: str, fetch: _Fetch) -> Instruction:
        assert self._peers.up is not None, "nothing is fetched without a node above"
        return self._peers.up.control(ChunkQuery(sha256=sha256, offset=fetch.num_received))

    def _wrong(self, sha256: str, fetch: _Fetch, what: str, at_s: float) -> list[Instruction]:
        """Wrong bytes arrived: start again, and fail after the last attempt."""
        self.counters["wrong_files"] += 1
        if fetch.attempt < ATTEMPTS and self._peers.up is not None and self._peers.up.is_reachable:
            again = self._fetches[sha256] = _Fetch(fetch.num_bytes, fetch.timer, attempt=fetch.attempt + 1)
            return [self._ask(sha256, again, at_s)]
        self._end(sha256, Trouble(reason="corrupt", message=f"the node above sent wrong bytes for file {sha256[:12]}: {what}"))
        return self._start_more(at_s)

    def _end(self, sha256: str, trouble: Trouble | None) -> None:
        self._fetches.pop(sha256, None)
        self._ended.append((sha256, trouble))


def _due_s(fetch: _Fetch) -> float:
    return np.inf if fetch.keeping or not fetch.active else fetch.timer.due_at_s


def _bytes_of(payload: Payload) -> bytes | None:
    """The chunk's single uint8 tensor as bytes; None for any other payload."""
    if payload.codec != IDENTITY or len(payload.specs) != 1 or payload.specs[0].dtype != "uint8":
        return None
    data = bytes(payload.frames[0])
    return data if payload.specs[0].shape == (len(data),) else None
