"""Fixed-point encoding of real vectors as integers mod 2^32, so that sums are exact in any order.

A value x becomes round(x 2^f) mod 2^32. Sums of K such values are read as signed integers and
divided by 2^f. K summands cannot overflow, because each must have |x| <= (2^31 - 1) / (K 2^f),
rounded down to whole units.
"""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.runtime.errors import InvalidConfig, InvalidTensor

MODULUS_BITS = 32

Masked = np.ndarray
"""Uint32 [P], arithmetic mod 2^32."""


class FixedPoint(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Number of fractional bits, and the largest number of summands."""

    fraction_bits: int = 16
    max_summands: int

    def __post_init__(self) -> None:
        if (
            not 0 <= self.fraction_bits < MODULUS_BITS
            or self.max_summands < 1
            or self.get_largest_unit() < 1
        ):
            raise InvalidConfig(
                "expected fraction_bits in 0..31 and max_summands in 1..2^31 - 1, got"
                f" {self.fraction_bits} and {self.max_summands}"
            )

    def get_largest_unit(self) -> int:
        """The largest integer of one summand."""
        return int(2 ** (MODULUS_BITS - 1) - 1) // self.max_summands

    def get_bound(self) -> float:
        """The largest magnitude of a summand."""
        return self.get_largest_unit() / 2.0**self.fraction_bits

    def quantise(self, vector: np.ndarray) -> Masked:
        """Encode a finite float vector as uint32, rounded to nearest.

        Raises InvalidTensor, also for values beyond `get_bound()`.
        """
        if not np.all(np.abs(vector) <= self.get_bound()):
            raise InvalidTensor(
                f"secure aggregation sums finite changes of at most {self.get_bound():.3g} for a"
                " weight and 1e18 for a running statistic, and this update has others; lower the"
                " learning rate, clip the gradients, or scale the inputs"
            )

        return (
            np.rint(np.asarray(vector, np.float64) * 2.0**self.fraction_bits)
            .astype(np.int64)
            .astype(np.uint32)
        )

    def restore(self, total: Masked) -> np.ndarray:
        """Decode a sum of at most `max_summands` vectors to float64."""
        return total.astype(np.uint32).view(np.int32).astype(np.float64) / 2.0**self.fraction_bits
