"""Partition a data set among clients: at random, or by label (Dirichlet)."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.errors import InvalidConfig

Partition = tuple[np.ndarray, ...]
"""The indices of each client's examples: disjoint, int64 [N_i], ascending."""


def iid(labels: np.ndarray, num_clients: int, rng: np.random.Generator) -> Partition:
    """Random parts whose sizes differ by at most one.

    Raises InvalidConfig for fewer examples than clients. Source: McMahan et al., AISTATS 2017
    (arXiv:1602.05629), section 3.
    """
    _check_clients(labels, num_clients)
    return _sort_parts(np.array_split(rng.permutation(labels.size), num_clients))


def dirichlet(
    labels: np.ndarray, num_clients: int, alpha: float, rng: np.random.Generator
) -> Partition:
    """Divide the examples into parts of equal size, with class shares from Dirichlet(alpha p).

    Here, p are the class shares of all labels [N].

    A large alpha approaches iid; a small one gives most clients a single class. Once a class is
    exhausted, the other shares are scaled up, so the last clients deviate most from their draw.
    Raises InvalidConfig like `iid`, and for alpha <= 0.
    Source: Hsu, Qi, Brown, arXiv:1909.06335, section 3.1.
    """
    _check_clients(labels, num_clients)
    if not 0 < alpha < np.inf:
        raise InvalidConfig(
            f"a Dirichlet partition needs a finite alpha > 0, got {alpha}; use iid for equal shares"
        )

    pools = [
        rng.permutation(np.flatnonzero(labels == label)) for label in range(int(labels.max()) + 1)
    ]

    # [C]: the examples of each class that no client has yet.
    left = np.array([pool.size for pool in pools])
    parts = []
    quotas = [part.size for part in np.array_split(labels, num_clients)]
    shares = np.zeros((num_clients, left.size))
    shares[:, left > 0] = rng.dirichlet(alpha * left[left > 0] / left.sum(), num_clients)
    for quota, share in zip(quotas, shares, strict=True):
        counts = _draw_counts(quota, share, left, rng)
        # A pool has the shuffled indices of one class. Its first `rest` are still free, and the
        # client takes the last `count` of those.
        parts.append(
            np.concatenate(
                [
                    pool[rest - count : rest]
                    for pool, rest, count in zip(pools, left, counts, strict=True)
                ]
            )
        )
        left = left - counts
    return _sort_parts(parts)


def _draw_counts(
    quota: int, share: np.ndarray, left: np.ndarray, rng: np.random.Generator
) -> np.ndarray:
    """Draw how many examples of each class a client gets.

    It makes `quota` draws with the shares [C], without replacement from `left` [C].
    """
    counts = np.zeros_like(left)
    while counts.sum() < quota:  # every iteration but the last exhausts a class
        weights = np.where(counts < left, share, 0.0)
        if not weights.sum() > 0:
            weights = (left - counts).astype(np.float64)
        drawn = rng.multinomial(quota - counts.sum(), weights / weights.sum())
        counts = np.minimum(counts + drawn, left)
    return counts


def _sort_parts(parts: list[np.ndarray]) -> Partition:
    return tuple(np.sort(part) for part in parts)


def _check_clients(labels: np.ndarray, num_clients: int) -> None:
    if not 1 <= num_clients <= labels.size:
        raise InvalidConfig(
            f"{labels.size} examples cannot be divided among {num_clients} clients; use"
            f" 1..{labels.size} clients"
        )
