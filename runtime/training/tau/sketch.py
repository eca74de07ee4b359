"""Count sketches: short vectors that preserve distances between gradients.

Adaptive tau needs only the distances of the clients' gradients from their mean, |g_i - g|. A count
sketch adds every element, with a random sign, to one of `SKETCH_SIZE` sums. It is linear, so the
sketch of a difference is the difference of the sketches, and it preserves squared lengths on
average:

    s[h(j)] += sign(j) g[j]          E |s|^2 = |g|^2,  Var |s|^2 <= 2 |g|^4 / SKETCH_SIZE

The standard deviation of lengths is about 2 %. All nodes of a job use the same hash. Vectors of at
most `SKETCH_SIZE` elements are unchanged.
Source: Charikar, Chen and Farach-Colton, "Finding frequent items in data streams", 2002; for
distances: Weinberger et al., "Feature hashing for large scale multitask learning", ICML 2009, lemma
2.
"""

from __future__ import annotations

import numpy as np

SKETCH_SIZE = 1024


class Sketch:
    """Sketches vectors float32 [P]. Sketches are comparable if `seed` and P are equal."""

    def __init__(self, num_elements: int, seed: int) -> None:
        self.size = min(num_elements, SKETCH_SIZE)
        """Elements of a sketch."""
        rng = np.random.default_rng([seed, num_elements])
        self._places = (
            rng.integers(self.size, size=num_elements) if num_elements > self.size else None
        )
        self._signs = rng.choice((-1.0, 1.0), size=num_elements)

    def __call__(self, vector: np.ndarray) -> np.ndarray:
        """float32 [P] -> float32 [size]."""
        if self._places is None:
            return vector
        return np.bincount(self._places, weights=self._signs * vector, minlength=self.size).astype(
            np.float32
        )
