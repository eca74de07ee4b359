"""A cache of predictions by input, for equal and similar inputs.

    lookup    exact digest  ->  nearest sketch within the distance bound  ->  miss
    store     computed predictions only, so that errors of similar inputs do not spread
    evict     after the lifetime, for space, for a newer prediction, or when invalidated

A question is everything besides the input that determines a prediction: tenant, model, variant,
exit and so on. The `key` of an input has its digest, and perhaps a sketch: a string of bits that
similar inputs nearly share.

All tenants and models share one budget and one order of use. Each question has its own index, so
similar inputs of different questions never match.
Source: after Guo et al., "FoggyCache: cross-device approximate computation reuse", MobiCom 2018,
with exhaustive search instead of its hashing, and one neighbour instead of its vote.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Sequence
from typing import Literal

import msgspec
import numpy as np

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.inference.cache.hamming_index import HammingIndex
from drlctl.runtime.inference.cache.key import Question
from drlctl.runtime.inference.fingerprint import Fingerprint
from drlctl.runtime.messages.common import Count, Positive

ENTRY_OVERHEAD_BYTES = 2048
"""Size of the Python objects of one entry. A test checks it against tracemalloc."""
TENSOR_OVERHEAD_BYTES = 256
"""Size of the Python objects of each tensor of a prediction."""
SKETCH_ROOM = 4
"""Largest size of an index, relative to its sketches."""

COUNTERS = (
    "hits_exact",
    "hits_similar",
    "misses",
    "stored",
    "refused",  # answers larger than the whole budget
    "evicted_expired",
    "evicted_budget",
    "evicted_replaced",
    "evicted_invalidated",
)

_Place = tuple[Question, bytes]
"""A question and the digest of an input."""


class CacheConfig(Config, kw_only=True):
    """Size, lifetime and similarity bound of the cache."""

    max_bytes: Count = 16 << 20
    """Memory for all entries together."""
    ttl_s: Positive = 60.0
    """Time after which an entry expires."""
    max_distance: Count | None = None
    """Maximum Hamming distance between the sketches of similar inputs.

    Default: only identical inputs hit the cache.
    """


class Hit(msgspec.Struct, frozen=True, kw_only=True):
    """A prediction from the cache."""

    tensors: tuple[np.ndarray, ...]
    """The tensors of the prediction, which are read-only."""
    kind: Literal["exact", "similar"]


class _Entry(msgspec.Struct, frozen=True):
    tensors: tuple[np.ndarray, ...]
    owner: int
    num_bytes: int
    expires_at_s: float


class ResultCache:
    """Answers by input and question, within a byte budget. Not thread-safe.

    Use does not extend the lifetime of an entry. If the time `at_s` decreases, the latest one so
    far applies.
    """

    def __init__(self, config: CacheConfig) -> None:
        self._config = config
        self.num_bytes = 0
        """Used part of the budget."""
        self.counters = dict.fromkeys(COUNTERS, 0)
        """Totals since the start."""
        self._at_s = -math.inf
        self._by_use: OrderedDict[_Place, _Entry] = OrderedDict()
        """All entries, the least recently used first."""
        self._by_age: OrderedDict[_Place, _Entry] = OrderedDict()
        """The same entries, the oldest first. They expire in this order."""
        self._indices: dict[Question, HammingIndex[bytes]] = {}
        """For each question, the sketches of its entries.

        A search gives the digest of the nearest.
        """

    def lookup(self, question: Question, key: Fingerprint, at_s: float) -> Hit | None:
        """Find the prediction for an equal input, or the most similar one within the bound.

        Returns None if there is neither.
        """
        self._expire(at_s)
        hit = self._use_entry((question, key.digest), "exact") or self._find_similar(
            question, key.sketch
        )
        self.counters["misses" if hit is None else f"hits_{hit.kind}"] += 1
        return hit

    def store(
        self,
        question: Question,
        key: Fingerprint,
        tensors: Sequence[np.ndarray],
        at_s: float,
        owner: int = 0,
    ) -> bool:
        """Store a computed prediction, replacing an older one.

        False if it is larger than the budget.

        `owner`: the client for which it was computed. Other clients may receive it too.
        """
        self._expire(at_s)
        place = (question, key.digest)
        if place in self._by_use:
            self._evict(place, "replaced")

        num_bytes = count_entry_bytes(question, key, tensors)
        if num_bytes > self._config.max_bytes:
            self.counters["refused"] += 1
            return False

        while self.num_bytes + num_bytes > self._config.max_bytes:
            self._evict(next(iter(self._by_use)), "budget")
        self.num_bytes += num_bytes
        self.counters["stored"] += 1
        expires_at_s = self._at_s + self._config.ttl_s
        entry = _Entry(
            tuple(_copy_read_only(tensor) for tensor in tensors), owner, num_bytes, expires_at_s
        )
        self._by_use[place] = self._by_age[place] = entry
        if key.sketch is not None:
            self._indices.setdefault(question, HammingIndex(len(key.sketch))).add(
                key.digest, key.sketch
            )
        return True

    def clear(self, owner: int | None = None) -> None:
        """Remove all predictions, or those computed for this client."""
        gone = [place for place, entry in self._by_use.items() if owner in (None, entry.owner)]
        for place in gone:
            self._evict(place, "invalidated")

    def _use_entry(self, place: _Place, kind: Literal["exact", "similar"]) -> Hit | None:
        """The prediction at a place, which becomes the most recently used."""
        entry = self._by_use.get(place)
        if entry is None:
            return None
        self._by_use.move_to_end(place)
        return Hit(tensors=entry.tensors, kind=kind)

    def _find_similar(self, question: Question, sketch: bytes | None) -> Hit | None:
        bound = self._config.max_distance
        index = self._indices.get(question)
        if index is None or sketch is None or bound is None:
            return None
        found = index.find_nearest(sketch, bound)
        if found is None:
            return None
        return self._use_entry((question, found[0]), "similar")

    def _expire(self, at_s: float) -> None:
        self._at_s = max(self._at_s, at_s)
        while self._by_age and next(iter(self._by_age.values())).expires_at_s <= self._at_s:
            self._evict(next(iter(self._by_age)), "expired")

    def _evict(
        self, place: _Place, reason: Literal["expired", "budget", "replaced", "invalidated"]
    ) -> None:
        del self._by_age[place]
        self.num_bytes -= self._by_use.pop(place).num_bytes
        self.counters[f"evicted_{reason}"] += 1
        question, digest = place
        index = self._indices.get(question)
        if index is not None:
            index.remove(digest)
            if not len(index):
                del self._indices[question]


def count_entry_bytes(question: Question, key: Fingerprint, tensors: Sequence[np.ndarray]) -> int:
    """The size with which an entry counts against the budget.

    It covers the prediction, the key, the sketch with the index's capacity, and Python objects.
    """
    sketch_bytes = SKETCH_ROOM * len(key.sketch or b"")
    response_bytes = sum(tensor.nbytes + TENSOR_OVERHEAD_BYTES for tensor in tensors)
    return ENTRY_OVERHEAD_BYTES + question.num_bytes + key.num_bytes + sketch_bytes + response_bytes


def _copy_read_only(tensor: np.ndarray) -> np.ndarray:
    """A read-only copy, because the caller's array may change, or be a view of a larger one."""
    copy = np.array(tensor, order="C")
    copy.flags.writeable = False
    return copy
