"""Scales of quantised weights with which ONNX Runtime's integer kernels do not saturate.

A weight is stored as the int8 value round(weight / scale). A finer (smaller) scale loses less
precision, but gives larger integers. Their products with the uint8 activations can then overflow a
kernel's sums. products.py and quantisation.py round with these scales.
"""

from __future__ import annotations

import numpy as np

LEVELS = 255
"""Largest quantised activation."""
WEIGHT_LIMIT = 127
"""Largest quantised weight, and largest sum of the weights of two neighbouring channels.

AVX2 without VNNI adds the products of two neighbouring channels in 16 bits, which 255 * (127 + 1)
just fits.
"""
BIAS_LIMIT = 2**30
"""Largest quantised bias, with a reserve for the sum of products that is added to it in 32 bits."""


def compute_weight_scales(
    weight: np.ndarray, bias: np.ndarray, input_scale: float, groups: int = 1
) -> np.ndarray:
    """float32 [C_out]: the finest scale of each output channel.

    `weight`: [C_out, C_in / groups, ...]. `bias`: [C_out], is quantised with the product of both
    scales.
    """
    scales = np.maximum(
        _find_finest_scales(weight, groups), np.abs(bias) / (input_scale * BIAS_LIMIT)
    )
    return np.where(scales > 0, scales, 1.0).astype(np.float32)


def _find_finest_scales(weight: np.ndarray, groups: int) -> np.ndarray:
    """The finest scale for each output channel that keeps the weights within WEIGHT_LIMIT.

    Where kernels add pairs of weights, the pairs keep to the limit too.
    """
    single = np.abs(weight).reshape(len(weight), -1).max(axis=1)
    if weight.shape[1] == 1 and groups > 1:
        return single / WEIGHT_LIMIT  # kernels for depthwise convolutions add in 32 bits
    if groups > 1 or weight.shape[1] % 2:
        return 2 * single / WEIGHT_LIMIT  # safe for any pairing of the channels

    pairs = weight.reshape(len(weight), -1, 2, *weight.shape[2:])
    # Activations are not negative, so the worst case of a pair is the sum of its positive weights,
    # or of its negative ones.
    sums = [
        np.maximum(sign * pairs, 0).sum(axis=2).reshape(len(weight), -1).max(axis=1)
        for sign in (1, -1)
    ]
    return np.maximum(*sums) / WEIGHT_LIMIT
