"""The confidence of early exits, and the cheapest thresholds for an allowed loss of accuracy.

A request stops at the first exit whose normalised entropy is below the threshold of the exit, else
at the last one:

    eta(p) = -sum_c p_c ln p_c / ln C        0: certain, 1: uniform over all classes

The build of a model calls `calibrate_thresholds`, and a node calls `run_segment` for its part of a
request. In shapes, E is the number of exits, N that of examples, and C that of classes. The search
calls the threshold of the last early exit "inner", and those before it "outer".

Source: Teerapittayanon, McDanel, Kung, "BranchyNet", ICPR 2016, section III.C (exit when the
entropy is below T_n); normalised by ln C: the same authors, "Distributed Deep Neural Networks over
the Cloud, the Edge and End Devices", ICDCS 2017, section III.D.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

import msgspec
import numpy as np

from drlctl.runtime.artifacts.examples import sample_indices
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.engine import Engine

MAX_CASES = 20_000_000
"""Limit for the search: number of thresholds times examples, about a second.

Above it, outer thresholds are quantiles.
"""
NEVER = 0.0
"""Threshold of an exit that is never taken, because entropies are not negative."""


def compute_normalised_entropy(logits: np.ndarray) -> np.ndarray:
    """The entropy of the softmax of the logits, divided by ln C.

    The logits are finite, with the shape [..., C] and C >= 2. The result is float64 [...] in
    [0, 1].
    """
    shifted = np.asarray(logits, dtype=np.float64)
    shifted = shifted - shifted.max(axis=-1, keepdims=True)
    exponentials = np.exp(shifted)
    sums = exponentials.sum(axis=-1)
    entropies = np.log(sums) - (exponentials * shifted).sum(axis=-1) / sums
    return np.clip(entropies / np.log(shifted.shape[-1]), 0.0, 1.0)


def take_exits(entropies: np.ndarray, thresholds: Sequence[float]) -> np.ndarray:
    """Entropies [E, N] and E - 1 thresholds -> the exit of each example, int64 [N]."""
    early = np.asarray(entropies)[: len(thresholds)] < np.asarray(
        thresholds, dtype=np.float64
    ).reshape(-1, 1)
    last = np.ones((1, early.shape[1]), dtype=bool)
    return np.concatenate([early, last]).argmax(axis=0)  # the first exit that is true


def calibrate_thresholds(
    entropies: np.ndarray,
    correct: np.ndarray,
    exit_costs: Sequence[float],
    max_accuracy_loss: float,
) -> tuple[float, ...]:
    """Find the E - 1 thresholds with the lowest mean cost for an allowed loss of accuracy.

    The search is exact for two exits, and for more within MAX_CASES. Otherwise, all thresholds but
    that of the last early exit are quantiles. Accuracy breaks ties in cost.

    Args:
        entropies: The entropies on a validation split, [E, N] in [0, 1].
        correct: Whether each prediction on that split is correct, [E, N] of 0 or 1.
        exit_costs: The cost of a request that stops at each exit, [E] in any unit.
        max_accuracy_loss: How far the accuracy may be below that of the last exit, as a share that
            may be 0. It is not exceeded on these examples.

    Raises:
        InvalidInput: The shapes do not match.
    """
    entropies = np.asarray(entropies, dtype=np.float64)
    correct = np.asarray(correct, dtype=np.int64)
    costs = np.asarray(exit_costs, dtype=np.float64)
    _check(entropies, correct, costs, max_accuracy_loss)
    num_exits, num_examples = entropies.shape
    if num_exits == 1:
        return ()

    fewest_correct = int(correct[-1].sum()) - int(max_accuracy_loss * num_examples + 1e-9)
    # (total cost, -number correct, thresholds).
    best: tuple[float, int, tuple[float, ...]] = (np.inf, 0, ())
    for outer in product(*_list_candidates(entropies[:-2])):
        found = _find_best_inner(entropies, correct, costs, outer, fewest_correct)
        if found is not None and found[:2] < best[:2]:
            best = found
    return tuple(float(threshold) for threshold in best[2])


def _find_best_inner(
    entropies: np.ndarray,
    correct: np.ndarray,
    costs: np.ndarray,
    outer: Sequence[float],
    fewest_correct: int,
) -> tuple[float, int, tuple[float, ...]] | None:
    """Find the best threshold of the last early exit, for fixed thresholds before it.

    Returns (total cost, -number correct, thresholds).

    The examples that reach this exit are sorted by entropy. A threshold after the first k of them
    moves these k from the last exit to this one, so cumulative sums give cost and number correct
    for all thresholds.
    """
    # Exit -2, which is number len(outer), is the last early exit. `stopped` are the examples that
    # leave before it.
    taken = take_exits(entropies[: len(outer) + 1], outer)
    stopped = np.flatnonzero(taken < len(outer))
    staying = np.flatnonzero(taken == len(outer))
    order = staying[np.argsort(entropies[-2, staying])]

    # gains[k] is the change in correct predictions if the first k of `order` stop. The arrays below
    # have one value for each threshold.
    gains = np.concatenate([[0], np.cumsum(correct[-2, order] - correct[-1, order])])
    counts, thresholds = _list_thresholds(entropies[-2, order])
    num_correct = (
        correct[taken[stopped], stopped].sum() + correct[-1, staying].sum() + gains[counts]
    )
    totals = (
        costs[taken[stopped]].sum() + costs[-1] * len(staying) + counts * (costs[-2] - costs[-1])
    )
    allowed = np.flatnonzero(num_correct >= fewest_correct)
    if not len(allowed):
        return None

    # The cheapest, and of those the most accurate.
    index = allowed[np.lexsort((-num_correct[allowed], totals[allowed]))[0]]
    return float(totals[index]), -int(num_correct[index]), (*outer, float(thresholds[index]))


def _list_thresholds(ranked: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """All possible numbers of examples that stop, from none to all, and the threshold of each.

    `ranked` holds the entropies in increasing order.
    """
    if not len(ranked):
        return np.array([0]), np.array([NEVER])
    thresholds = np.append(ranked, np.nextafter(ranked[-1], np.inf))
    # Examples with equal entropies stop together.
    counts = np.flatnonzero(np.diff(thresholds, prepend=-1.0) > 0)
    thresholds[0] = NEVER
    return counts, thresholds[counts]


def _list_candidates(entropies: np.ndarray) -> list[np.ndarray]:
    """The thresholds to try at each outer exit.

    These are all distinct thresholds, or as many quantiles as MAX_CASES allows.
    """
    num_outer, num_examples = entropies.shape
    tried = [_list_thresholds(np.sort(row))[1] for row in entropies]
    most = max(2, int((MAX_CASES / num_examples) ** (1 / max(1, num_outer))))
    return [row[sample_indices(len(row), most)] for row in tried]


def _check(
    entropies: np.ndarray, correct: np.ndarray, costs: np.ndarray, max_accuracy_loss: float
) -> None:
    if (
        entropies.ndim != 2
        or entropies.size == 0
        or correct.shape != entropies.shape
        or costs.shape != entropies.shape[:1]
    ):
        raise InvalidInput(
            f"expected entropies [E, N], correct [E, N] and exit_costs [E], got {entropies.shape},"
            f" {correct.shape}, {costs.shape}"
        )
    if (
        not np.isfinite(entropies).all()
        or entropies.min() < 0
        or not np.isfinite(costs).all()
        or costs.min() < 0
    ):
        raise InvalidInput("entropies and exit costs must be finite and >= 0")
    if not np.isin(correct, (0, 1)).all() or not 0 <= max_accuracy_loss <= 1:
        raise InvalidInput(
            f"correct must be 0 or 1 and max_accuracy_loss in 0..1, got {max_accuracy_loss}"
        )


# ----------------------------------------------------------------
# Computation of a segment with early exits:
#
#     start ... end of exit 0 -- head 0: confident? --> stop
#               ... end of exit 1 -- head 1: confident? --> stop
#                       ... end of the segment [-- head of the decision's exit]
#
# There is a cut before every exit, so the parts are segments themselves, and nothing is computed
# twice.


class SegmentOutput(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a segment."""

    tensors: list[np.ndarray]
    """The logits of `exit`, or the tensors of the cut at the end of the segment."""
    exit: int | None
    reference_s: float
    """Reference seconds of everything that was computed."""


def run_segment(
    engine: Engine,
    variant: str,
    start: int,
    stop: int,
    exit: int | None,
    *,
    early: Sequence[int],
    tensors: Sequence[np.ndarray],
) -> SegmentOutput:
    """Compute stages [start, stop) and the head of `exit`, if any.

    The computation stops at the first of the `early` exits that is confident. Raises the same
    errors as `Engine.run`.
    """
    manifest = engine.manifest
    position = start
    spent_s = 0.0
    current = list(tensors)
    for candidate in early:
        end = manifest.exit_ends[candidate]
        if position < end:
            current = engine.run(variant, position, end, None, current)
            spent_s += manifest.sum_reference_s(variant, position, end, None)

        (logits,) = engine.run(variant, end, end, candidate, current)
        spent_s += manifest.sum_reference_s(variant, end, end, candidate)
        position = end
        is_batch = (
            logits.ndim > 0
            and len(logits) > manifest.variants[variant].outputs[candidate][0].shape[0]
        )

        # A request with a batch of inputs never stops early.
        if (
            not is_batch
            and compute_normalised_entropy(manifest.reading.to_logits(logits.reshape(-1)))
            < manifest.variants[variant].exit_thresholds[candidate]
        ):
            return SegmentOutput(tensors=[logits], exit=candidate, reference_s=spent_s)

    if position < stop or exit is not None:
        current = engine.run(variant, position, stop, exit, current)
        spent_s += manifest.sum_reference_s(variant, position, stop, exit)
    return SegmentOutput(tensors=current, exit=exit, reference_s=spent_s)
