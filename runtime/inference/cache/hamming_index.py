"""Exact nearest-neighbour search by Hamming distance.

It compares the query with all sketches. For 10,000 sketches of 256 bits this reads 320 kB and takes
a fraction of a millisecond. Unlike hash tables, it needs no tuning for different distance bounds.
"""

from __future__ import annotations

from collections.abc import Hashable

import numpy as np

from drlctl.runtime.errors import InvalidInput

_LEAST_CAPACITY = 16


class HammingIndex[K: Hashable]:
    """Sketches of equal length by key.

    The capacity is at most four times the number of sketches, or 16.
    """

    def __init__(self, num_bytes: int) -> None:
        if num_bytes <= 0 or num_bytes % 8:
            raise InvalidInput(
                f"expected sketches with a positive multiple of 8 bytes, got {num_bytes}"
            )
        self.num_bytes = num_bytes
        # By word, so that each is one vector operation.
        self._words = np.empty((num_bytes // 8, _LEAST_CAPACITY), dtype=np.uint64)
        """[words of a sketch, capacity]. Column i is the sketch of `_keys[i]`."""
        self._keys: list[K] = []
        self._columns: dict[K, int] = {}

    def __len__(self) -> int:
        return len(self._keys)

    def add(self, key: K, sketch: bytes) -> None:
        """Add a sketch.

        Raises InvalidInput for a key that exists, or a sketch of another length.
        """
        if key in self._columns:
            raise InvalidInput("the key is in the index already; remove it first")
        words = self._parse(sketch)
        if len(self._keys) == self._words.shape[1]:
            self._resize(2 * len(self._keys))
        self._words[:, len(self._keys)] = words
        self._columns[key] = len(self._keys)
        self._keys.append(key)

    def remove(self, key: K) -> None:
        """Remove a key, if present. The last column moves into its place."""
        column = self._columns.pop(key, None)
        if column is None:
            return
        last_key = self._keys.pop()
        if column < len(self._keys):
            self._keys[column] = last_key
            self._columns[last_key] = column
            self._words[:, column] = self._words[:, len(self._keys)]
        if self._words.shape[1] > _LEAST_CAPACITY and 4 * len(self._keys) <= self._words.shape[1]:
            self._resize(self._words.shape[1] // 2)

    def find_nearest(self, sketch: bytes, max_distance: int) -> tuple[K, int] | None:
        """The key with the smallest Hamming distance, and the distance.

        The result is None if it exceeds `max_distance` bits.
        """
        if not self._keys:
            return None
        distances = np.zeros(len(self._keys), dtype=np.uint16)
        for words, word in zip(self._words[:, : len(self._keys)], self._parse(sketch), strict=True):
            distances += np.bitwise_count(words ^ word)
        column = int(distances.argmin())
        distance = int(distances[column])
        if distance <= max_distance:
            return (self._keys[column], distance)
        return None

    def _parse(self, sketch: bytes) -> np.ndarray:
        if len(sketch) != self.num_bytes:
            raise InvalidInput(f"expected a sketch of {self.num_bytes} bytes, got {len(sketch)}")
        return np.frombuffer(sketch, dtype=np.uint64)

    def _resize(self, capacity: int) -> None:
        words = np.empty((len(self._words), capacity), dtype=np.uint64)
        words[:, : len(self._keys)] = self._words[:, : len(self._keys)]
        self._words = words
