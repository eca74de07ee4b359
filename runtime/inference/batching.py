"""Batching: configuration, cost model, and conversion of requests' tensors to batches.

A batch of n rows takes less than n times as long as one row. To first order it takes fixed + n *
per-item seconds, so throughput approaches 1 / per-item, and the latency of each row grows with n.

Sources: affine cost of a batch (batching profiles): Shen et al., Nexus, SOSP 2019. Adaptive
batching under a latency bound, and delayed batching: Crankshaw et al., Clipper, NSDI 2017, section
4.3.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec
import numpy as np

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.messages.common import Fraction, NotNegative


class BatchingConfig(Config, kw_only=True):
    """How a node forms batches of the requests that wait."""

    max_batch: Annotated[int, msgspec.Meta(ge=1, le=1024)] | None = None
    """Maximum batch size. 1 disables batching.

    Default: measured for each model, and 1 on emulated or simulated tiers.
    """
    max_hold_s: NotNegative = 0.0
    """Time that an idle worker waits for more requests before it starts a batch."""
    max_stretch_s: NotNegative = 0.0
    """The extra time that a batch may take while another tenant's request waits.

    The time is relative to that of the batch's first request alone.

    With N tenants a waiting tenant's turn comes at most (N - 1) times this later than without
    batching. A batch that began while nothing else waited runs to its end. With 0, no batch of
    several forms while another tenant's request waits.
    """
    fixed_fraction: Fraction | None = None
    """Share of a request's time that a batch pays only once.

    Default: measured when the node starts.
    """


DEFAULT_BATCHING = BatchingConfig()
EXTRA_SIZES = (3, 6, 12)
"""Batch sizes between the powers of two. Without them, busy simulated GPUs lost up to 4 points."""


def estimate_batch_s(alone_s: float, fixed_fraction: float, num_rows: int) -> float:
    """Seconds for a batch of `num_rows`, if one row takes `alone_s`.

    alone_s * (f + (1 - f) * n), so batching increases throughput at most 1 / (1 - f) times.
    Source: Nexus, SOSP 2019, alpha * n + beta with alpha = (1 - f) * alone_s and beta = f *
    alone_s.
    """
    return alone_s * (fixed_fraction + (1.0 - fixed_fraction) * num_rows)


def pad_batch_size(num_rows: int, max_batch: int) -> int:
    """The size to which an accelerator pads a batch: a power of two, an extra one, or the limit."""
    power = 1 << (num_rows - 1).bit_length()
    return min(power, max_batch, *(size for size in EXTRA_SIZES if size >= num_rows))


def list_batch_sizes(max_batch: int) -> list[int]:
    """All results of `pad_batch_size`, in ascending order."""
    return sorted({pad_batch_size(num_rows, max_batch) for num_rows in range(1, max_batch + 1)})


def fit_fixed_fraction(seconds: Sequence[float]) -> float:
    """Fit the share f of `estimate_batch_s` to measured durations.

    `seconds[i]` is the duration of a batch of i + 1 rows. The fit is by least squares, in units of
    the first duration, which is assumed to be exact: s_n / s_1 - n = f (1 - n). The result is
    limited to 0..1.

    Raises ValueError for fewer than two measurements, or for one that is not positive.
    """
    if len(seconds) < 2 or not min(seconds) > 0:
        raise ValueError(f"expected at least two positive durations, got {list(seconds)}")
    rows = np.arange(1, len(seconds) + 1)
    saved = rows - np.asarray(seconds) / seconds[0]
    share = float((saved * (rows - 1)).sum() / ((rows - 1) ** 2).sum())
    return min(1.0, max(0.0, share))


def stack(requests: Sequence[Sequence[np.ndarray]]) -> list[np.ndarray]:
    """Convert the tensors of n requests with equal shapes, each [1, ...], to tensors [n, ...].

    Row i belongs to request i.
    """
    return [np.concatenate(column) for column in zip(*requests, strict=True)]


def unstack(tensors: Sequence[np.ndarray], num_rows: int) -> list[list[np.ndarray]]:
    """Invert `stack`: convert tensors [n, ...] to the tensors [1, ...] of each request, as views.

    Raises InvalidTensor if a tensor does not have exactly `num_rows` rows.
    """
    for tensor in tensors:
        if tensor.ndim == 0 or tensor.shape[0] != num_rows:
            raise InvalidTensor(
                f"expected an output with {num_rows} rows, got shape {list(tensor.shape)}"
            )
    return [[tensor[row : row + 1] for tensor in tensors] for row in range(num_rows)]
