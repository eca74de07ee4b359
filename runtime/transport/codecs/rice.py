"""Rice code for the indices of k out of n elements, close to the entropy.

It encodes the gaps between indices: the distance to the previous index, minus one. The lowest `w`
bits of each gap are written as they are, the rest in unary, as zeros followed by a one.

    code    the low parts of the k gaps, w bits each | the k upper parts;
            lowest bit first, padded with zeros to whole bytes
    bits    at most k (w + 1) + (n - k) // 2^w

Encoder and decoder both choose the `w` that minimises this bound, so it is not transmitted. If more
than about 40 % of the elements are kept, w is 0 and the code is a bitmap. For a random choice of 1
to 10 % it is within 3 % of the entropy.
Source: Golomb, "Run-length encodings", IEEE Trans. Inf. Theory 12(3), 1966; powers of two: Rice and
Plaunt, IEEE Trans. Commun. 19(6), 1971. Golomb codes for sparse updates: Sattler et al., IEEE TNNLS
31(9), 2020 (arXiv:1903.02891).
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.transport.codecs.raw import Frame


def bound_bytes(num_kept: int, num_elements: int) -> int:
    """Upper bound of the size of a code, at most that of a bitmap. It increases with `num_kept`."""
    return (_bound_bits(num_kept, num_elements, _choose_low_bits(num_kept, num_elements)) + 7) // 8


def write_mask(mask: np.ndarray) -> bytes:
    """Encode the indices of the true elements of bool [n]."""
    indices = np.flatnonzero(mask)
    if not indices.size:
        return b""

    width = _choose_low_bits(indices.size, mask.size)
    gaps = np.diff(indices, prepend=-1) - 1
    # [k]: the position of the one that ends each upper part. These parts follow the k * width low
    # bits.
    ends = indices.size * width + np.cumsum((gaps >> width) + 1) - 1
    bits = np.zeros(int(ends[-1]) + 1, dtype=np.uint8)
    bits[ends] = 1
    low_parts = bits[: indices.size * width].reshape(indices.size, width)
    for place in range(width):
        low_parts[:, place] = gaps >> place & 1
    return np.packbits(bits, bitorder="little").tobytes()


def read_mask(code: Frame, num_kept: int, num_elements: int) -> np.ndarray:
    """Decode a mask, bool [num_elements], with exactly `num_kept` true elements.

    `num_kept` must not exceed `num_elements`. Raises MalformedMessage.
    """
    if len(code) > bound_bytes(num_kept, num_elements):
        raise MalformedMessage(
            f"{len(code)} bytes are too many for {num_kept} of {num_elements} indices"
        )

    width = _choose_low_bits(num_kept, num_elements)
    bits = np.unpackbits(np.frombuffer(code, dtype=np.uint8), bitorder="little")
    low_parts = bits[: num_kept * width]
    upper = bits[num_kept * width :]

    # [k]; the number of zeros before each one is the upper part of a gap.
    ends = np.flatnonzero(upper)
    if ends.size != num_kept or low_parts.size != num_kept * width:
        raise MalformedMessage(
            f"expected {num_kept} of {num_elements} indices, got {ends.size} in {len(code)} bytes"
        )

    num_bits = num_kept * width + (int(ends[-1]) + 1 if num_kept else 0)
    if len(code) != (num_bits + 7) // 8:
        raise MalformedMessage(
            f"expected {(num_bits + 7) // 8} bytes for {num_kept} indices, got {len(code)}"
        )

    gaps = (np.diff(ends, prepend=-1) - 1) << width
    for place in range(width):
        gaps |= low_parts[place::width].astype(np.int64) << place

    # Always increasing, because gaps are not negative.
    indices = np.cumsum(gaps) + np.arange(num_kept)
    if num_kept and indices[-1] >= num_elements:
        raise MalformedMessage(f"expected indices below {num_elements}, got {indices[-1]}")

    mask = np.zeros(num_elements, dtype=np.bool_)
    mask[indices] = True
    return mask


def _choose_low_bits(num_kept: int, num_elements: int) -> int:
    """w, the number of bits of each gap that are written as they are."""
    return min(
        range(num_elements.bit_length() + 1),
        key=lambda width: _bound_bits(num_kept, num_elements, width),
    )


def _bound_bits(num_kept: int, num_elements: int, width: int) -> int:
    if num_kept:
        return num_kept * (width + 1) + ((num_elements - num_kept) >> width)
    return 0
