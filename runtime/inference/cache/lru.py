"""A least-recently-used store with a byte budget and a lifetime. The caller passes the time as `at_s`."""

from __future__ import annotations

import heapq
import itertools
import math
from collections import OrderedDict
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec

from drlctl.runtime.errors import InvalidInput

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


@dataclass(slots=True, frozen=True)
class _Slot(Generic[V]):
    value: V
    num_bytes: int
    expires_at_s: float


class LruStore(Generic[K, V]):
    """Entries that are removed after their lifetime, or when newer ones need their space.

    The lifetime starts with `put`, and `get` does not extend it. If the time decreases, the latest one so far applies.
    Raises InvalidInput unless `max_bytes` >= 0 and `ttl_s` > 0.
    """

    def __init__(self, max_bytes: int, ttl_s: float) -> None:
        if max_bytes < 0 or not ttl_s > 0:
            raise InvalidInput(f"expected max_bytes >= 0 and ttl_s > 0, got {max_bytes} and {ttl_s}")
        self.max_bytes, self.ttl_s = max_bytes, ttl_s
        self.num_bytes = 0
        self._at_s = float("-inf")
        self._by_use: OrderedDict[K, _Slot[V]] = OrderedDict()
        self._by_age: OrderedDict[K, _Slot[V]] = OrderedDict()
        self._early: list[tuple[float, int, K]] = []
        """Heap of the entries with a shorter lifetime. Some may have been removed or replaced."""
        self._order = itertools.count()

    def __len__(self) -> int:
        return len(self._by_use)

    def __iter__(self) -> Iterator[K]:
        """Keys, least recently used first."""
        return iter(self._by_use)

    def items(self) -> Iterator[tuple[K, V]]:
        """Keys and values, least recently used first. Does not count as use."""
        return ((key, slot.value) for key, slot in self._by_use.items())

    def by_age(self) -> Iterator[tuple[K, V, float]]:
        """Keys, values and the seconds that they had left at the last `expire`, in the order of `put`."""
        return ((key, slot.value, slot.expires_at_s - self._at_s) for key, slot in self._by_age.items())

    def expire(self, at_s: float) -> list[K]:
        """Remove entries after their lifetime. Returns their keys."""
        self._at_s = max(self._at_s, at_s)
        gone: list[K] = []
        while self._early and self._early[0][0] <= self._at_s:
            key = heapq.heappop(self._early)[2]
            if key in self._by_use and self._by_use[key].expires_at_s <= self._at_s:
                self.remove(key)
                gone.append(key)
        while self._by_age:
            oldest = next(iter(self._by_age))
            if self._by_use[oldest].expires_at_s > self._at_s:
                break
            self.remove(oldest)
            gone.append(oldest)
        return gone

    def get(self, key: K) -> V | None:
        """The value, which becomes the most recently used; None if it is missing. Call `expire` first."""
        slot = self._by_use.get(key)
        if slot is None:
            return None
        self._by_use.move_to_end(key)
        return slot.value

    def put(self, key: K, value: V, num_bytes: int, left_s: float = math.inf) -> list[K]:
        """Add an entry at the time of the last `expire`. Returns the keys of the entries that were removed for it.

        `left_s`: its lifetime, if that is shorter than the store's.
        Raises InvalidInput if the entry is larger than the budget, or if its key exists (`remove` it first).
        """
        if num_bytes > self.max_bytes or key in self._by_use:
            raise InvalidInput(f"expected a new key and at most {self.max_bytes} bytes, got an entry of {num_bytes} bytes")
        gone: list[K] = []
        while self.num_bytes + num_bytes > self.max_bytes:
            oldest = next(iter(self._by_use))
            self.remove(oldest)
            gone.append(oldest)
        self._by_use[key] = self._by_age[key] = _Slot(value=value, num_bytes=num_bytes, expires_at_s=self._at_s + min(self.ttl_s, left_s))
        if left_s < self.ttl_s:
            heapq.heappush(self._early, (self._at_s + left_s, next(self._order), key))
        self.num_bytes += num_bytes
        return gone

    def remove(self, key: K) -> bool:
        """Remove an entry. Returns whether it existed."""
        slot = self._by_use.pop(key, None)
        if slot is None:
            return False
        del self._by_age[key]
        self.num_bytes -= slot.num_bytes
        return True


class CacheCounters(msgspec.Struct, frozen=True, kw_only=True):
    """Totals since the cache was created. The number of look-ups is hits_exact + hits_similar + misses."""

    hits_exact: int = 0
    hits_similar: int = 0
    misses: int = 0
    stored: int = 0
    refused: int = 0
    """Answers larger than the whole budget."""
    evicted_expired: int = 0
    evicted_budget: int = 0
    evicted_replaced: int = 0
    evicted_invalidated: int = 0
