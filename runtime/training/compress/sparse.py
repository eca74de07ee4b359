"""Sparsifiers, which send only the largest elements, or random ones.

A Rice-coded mask gives their positions.

Another operator encodes the kept values, so that sparse updates can also be quantised.
"""

from __future__ import annotations

import math

import numpy as np

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.training.compress.interface import (
    CompressedUpdate,
    Operator,
    check_finite,
    check_received,
)
from drlctl.runtime.training.compress.quantisers import Uncompressed
from drlctl.runtime.transport.codecs.interface import AS_IS, get_parameters
from drlctl.runtime.transport.codecs.raw import Sparse, TensorHeader
from drlctl.runtime.transport.codecs.rice import read_mask, write_mask
from drlctl.runtime.transport.codecs.topk import select_largest


class _Sparsifier:
    """Shared by both sparsifiers. Frames: the positions, then the frames of the values."""

    def __init__(self, density: float, values: Operator | None = None) -> None:
        if not 0 < density <= 1:
            raise ValueError(f"density must be in (0, 1], got {density}")
        self.density = density
        self._values = values or Uncompressed()
        self.num_frames = 1 + self._values.num_frames

    def count_kept(self, num_elements: int) -> int:
        """The number of elements to keep: k = ceil(density n)."""
        return min(num_elements, math.ceil(self.density * num_elements))

    def decode(self, compressed: CompressedUpdate, num_elements: int) -> np.ndarray:
        """The kept values at their positions, 0 elsewhere."""
        check_received(compressed, self.num_frames)
        num_kept = get_parameters(compressed.header, Sparse).num_kept
        if num_kept > self.count_kept(num_elements):
            raise MalformedMessage(
                f"expected at most {self.count_kept(num_elements)} of {num_elements} elements, got"
                f" {num_kept}"
            )

        values = self._values.decode(
            CompressedUpdate(header=AS_IS, frames=compressed.frames[1:]), num_kept
        )
        dense = np.zeros(num_elements, dtype=np.float32)
        dense[read_mask(compressed.frames[0], num_kept, num_elements)] = values
        return dense

    def read_kept_mask(self, compressed: CompressedUpdate, num_elements: int) -> np.ndarray:
        """bool [num_elements]: the elements that were sent."""
        return read_mask(
            compressed.frames[0], get_parameters(compressed.header, Sparse).num_kept, num_elements
        )

    def _write(
        self, mask: np.ndarray, values: np.ndarray, rng: np.random.Generator
    ) -> CompressedUpdate:
        inner = self._values.encode(values, rng)
        header = TensorHeader(parameters=Sparse(num_kept=values.size))
        return CompressedUpdate(header=header, frames=(write_mask(mask), *inner.frames))


class LargestK(_Sparsifier):
    """Top-k: the k largest magnitudes, a contraction: ||C(v) - v||^2 <= (1 - k/n) ||v||^2.

    Zeros are never sent.

    Source: Stich, Cordonnier, Jaggi, "Sparsified SGD with Memory", NeurIPS 2018 (arXiv:1809.07599),
    definition 2.1.
    """

    def encode(self, vector: np.ndarray, rng: np.random.Generator) -> CompressedUpdate:
        """Encode the k largest magnitudes. Among equal ones, the first are kept."""
        mask = select_largest(vector, self.count_kept(vector.size))
        return self._write(mask, vector[mask], rng)


class RandomK(_Sparsifier):
    """Sends k elements, drawn without replacement and multiplied by n/k.

    The result is unbiased, with the variance (n/k - 1) ||v||^2.

    Sends the indices instead of the seed, because numpy does not guarantee the same draws in every
    version.
    Source: Stich et al. 2018 (see LargestK), definition 2.1; Wangni et al., NeurIPS 2018
    (arXiv:1710.09854), for the scaling.
    """

    def encode(self, vector: np.ndarray, rng: np.random.Generator) -> CompressedUpdate:
        """Encode k random elements, scaled by n/k.

        Raises InvalidTensor if a scaled value exceeds float32.
        """
        kept = self.count_kept(vector.size)
        mask = np.zeros(vector.size, dtype=np.bool_)
        mask[rng.choice(vector.size, kept, replace=False, shuffle=False)] = True
        with np.errstate(over="ignore"):
            values = vector[mask] * np.float32(vector.size / max(kept, 1))
        check_finite(values)
        return self._write(mask, values, rng)
