"""A cache of answers by input, for equal and similar inputs.

    lookup    exact digest  ->  nearest sketch within the distance bound  ->  miss
    store     computed answers only, so that errors of similar inputs do not spread
    evict     after the lifetime, for space, for a newer answer, or when invalidated

All tenants and models share one budget and one order of use. Each question has its own index, so similar inputs of different questions
never match.
Source: after Guo et al., "FoggyCache: cross-device approximate computation reuse", MobiCom 2018, with exhaustive search instead of its
hashing, and one neighbour instead of its vote.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal

import msgspec
import numpy as np

from drlctl.runtime.config import check_ranges
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.cache.fingerprint import DIGEST_BYTES, Fingerprint
from drlctl.runtime.inference.cache.hamming_index import HammingIndex
from drlctl.runtime.inference.cache.key import Question
from drlctl.runtime.inference.cache.lru import CacheCounters, LruStore
from drlctl.runtime.messages.common import Count, Positive

ENTRY_OVERHEAD_BYTES = 2048
"""Size of the Python objects of one entry. A test checks it against tracemalloc."""
TENSOR_OVERHEAD_BYTES = 256
"""The same for each further tensor of an answer."""
SKETCH_ROOM = 4
"""Largest size of an index, relative to its sketches."""

_Key = tuple[Question, bytes]


class CacheConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Size, lifetime and similarity bound of the cache."""

    max_bytes: Count = 16 << 20
    """Memory for all entries together."""
    ttl_s: Positive = 60.0
    """Time after which an entry expires."""
    max_distance: Count | None = None
    """Most bits in which the sketch of a similar input may differ. Default: only identical inputs are answered from the cache.

    `make bench ARGS=reuse` measures how often similar inputs' answers are wrong."""

    def __post_init__(self) -> None:
        check_ranges(self)


class Hit(msgspec.Struct, frozen=True, kw_only=True):
    """An answer from the cache."""

    tensors: tuple[np.ndarray, ...]
    """Read-only."""
    kind: Literal["exact", "similar"]
    distance: int
    """Hamming distance between the sketches; 0 for an exact hit."""


class StoredAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of the cache, with all that another cache needs to store it."""

    number: int
    """Entries are numbered from 1 as they are stored."""
    question: Question
    key: Fingerprint
    tensors: tuple[np.ndarray, ...]
    left_s: float
    """Rest of its lifetime."""


class _Entry(msgspec.Struct, frozen=True):
    tensors: tuple[np.ndarray, ...]
    owner: int
    number: int
    key: Fingerprint


class ResultCache:
    """Answers by input and question, within a byte budget. Not thread-safe."""

    def __init__(self, config: CacheConfig) -> None:
        self._config = config
        self._store: LruStore[_Key, _Entry] = LruStore(config.max_bytes, config.ttl_s)
        self._indices: dict[Question, HammingIndex[bytes]] = {}
        self._counts = dict.fromkeys(CacheCounters.__struct_fields__, 0)

    def __len__(self) -> int:
        return len(self._store)

    @property
    def num_bytes(self) -> int:
        """Used part of the budget."""
        return self._store.num_bytes

    def counters(self) -> CacheCounters:
        """Totals since the start."""
        return CacheCounters(**self._counts)

    def lookup(self, question: Question, key: Fingerprint, at_s: float) -> Hit | None:
        """The answer for an equal input, else for the most similar one within the bound, else None."""
        self._expire(at_s)
        hit = self._exact(question, key.digest) or self._similar(question, key.sketch)
        self._counts["misses" if hit is None else f"hits_{hit.kind}"] += 1
        return hit

    def store(
        self, question: Question, key: Fingerprint, tensors: Sequence[np.ndarray], at_s: float, owner: int = 0, left_s: float = math.inf
    ) -> bool:
        """Store a computed answer, replacing an older one. False if it is larger than the budget.

        `owner`: the client for which it was computed. Other clients may receive it too. `left_s`: a shorter lifetime.
        Raises InvalidInput for a digest or sketch of another length than the others.
        """
        self._check(question, key)
        self._expire(at_s)
        place = (question, key.digest)
        if self._store.remove(place):
            self._left([place], "replaced")
        num_bytes = entry_bytes(question, key, tensors)
        if num_bytes > self._config.max_bytes:
            self._counts["refused"] += 1
            return False
        entry = _Entry(tuple(_frozen(tensor) for tensor in tensors), owner, self._counts["stored"] + 1, key)
        self._left(self._store.put(place, entry, num_bytes, left_s), "budget")
        if key.sketch is not None:
            self._indices.setdefault(question, HammingIndex(len(key.sketch))).add(key.digest, key.sketch)
        self._counts["stored"] += 1
        return True

    def since(self, number: int, at_s: float) -> Iterator[StoredAnswer]:
        """The entries that were stored after the one with this number, in order. The cache must not change meanwhile."""
        self._expire(at_s)
        for (question, _), entry, left_s in self._store.by_age():
            if entry.number > number:
                yield StoredAnswer(number=entry.number, question=question, key=entry.key, tensors=entry.tensors, left_s=left_s)

    def clear(self, owner: int | None = None) -> None:
        """Remove all answers, or those computed for this client."""
        gone = [place for place, entry in self._store.items() if owner in (None, entry.owner)]
        for place in gone:
            self._store.remove(place)
        self._left(gone, "invalidated")

    def _exact(self, question: Question, digest: bytes) -> Hit | None:
        entry = self._store.get((question, digest))
        return None if entry is None else Hit(tensors=entry.tensors, kind="exact", distance=0)

    def _similar(self, question: Question, sketch: bytes | None) -> Hit | None:
        bound, index = self._config.max_distance, self._indices.get(question)
        found = index.nearest(sketch, bound) if index is not None and sketch is not None and bound is not None else None
        if found is None:
            return None
        digest, distance = found
        entry = self._store.get((question, digest))
        assert entry is not None, "indices contain only stored entries"
        return Hit(tensors=entry.tensors, kind="similar", distance=distance)

    def _check(self, question: Question, key: Fingerprint) -> None:
        if len(key.digest) != DIGEST_BYTES:
            raise InvalidInput(f"expected a digest of {DIGEST_BYTES} bytes, got {len(key.digest)}; use fingerprint()")
        index = self._indices.get(question)
        if index is not None and key.sketch is not None and len(key.sketch) != index.num_bytes:
            raise InvalidInput(f"expected a sketch of {index.num_bytes} bytes, got {len(key.sketch)}; use one Sketcher for a question")

    def _expire(self, at_s: float) -> None:
        self._left(self._store.expire(at_s), "expired")

    def _left(self, places: Iterable[_Key], reason: Literal["expired", "budget", "replaced", "invalidated"]) -> None:
        """Count entries that were removed from the store, and remove them from the indices."""
        for question, digest in places:
            self._counts[f"evicted_{reason}"] += 1
            index = self._indices.get(question)
            if index is not None:
                index.remove(digest)
                if not len(index):
                    del self._indices[question]


def entry_bytes(question: Question, key: Fingerprint, tensors: Sequence[np.ndarray]) -> int:
    """Size of an entry in the budget: its answer, key, sketch with the index's capacity, and Python objects."""
    sketch_bytes = SKETCH_ROOM * len(key.sketch or b"")
    answer_bytes = sum(tensor.nbytes + TENSOR_OVERHEAD_BYTES for tensor in tensors)
    return ENTRY_OVERHEAD_BYTES + question.num_bytes + key.num_bytes + sketch_bytes + answer_bytes


def _frozen(tensor: np.ndarray) -> np.ndarray:
    """A read-only copy, because the caller's array may change, or be a view of a larger one."""
    copy = np.array(tensor, order="C")
    copy.flags.writeable = False
    return copy
