"""Checks that cutting a model between machines does not change its predictions.

The untouched model is the network before any cut or conversion, and a `Case` has its prediction for
one request. Cut k is the boundary after k stages of the built model. `compare` runs each case as
nodes would: without a cut, in two pieces at every cut, and in three at pairs of cuts. It returns
the largest difference from the expected prediction for each cut. checked_variants.py decides which
cuts to keep.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import NamedTuple

from drlctl.runtime.inference.deviation import (
    TOLERANCE,
    Deviation,
    Tensors,
    combine_deviations,
    measure_deviation,
)
from drlctl.runtime.inference.engine import Engine

HALF_TOLERANCE = 5e-2
"""TOLERANCE for float16, which has three digits.

ONNX Runtime computes in float32 between the operators, but not across a cut.
"""
UNCUT = 0
"""Stands for the whole model on one node, in place of the number of a cut."""


class Case(NamedTuple):
    """The tensors of a request, and the untouched model's prediction."""

    inputs: Tensors
    outputs: Tensors
    """One prediction; or one tensor for each exit, if the untouched model has exits."""

    def group_by_exit(self, num_exits: int) -> dict[int, Tensors]:
        """Exit -> its outputs. Exits that were added to the graph have none."""
        if 1 < num_exits == len(self.outputs):
            return {exit: [tensor] for exit, tensor in enumerate(self.outputs)}
        return {num_exits - 1: self.outputs}


def compare(engine: Engine, variant: str, cases: Sequence[Case]) -> dict[int, Deviation]:
    """Cut, or UNCUT -> the largest difference of the predictions that pass it.

    Only the first case also passes pairs of cuts.
    """
    found: dict[int, list[Deviation]] = {cut: [] for cut in range(engine.manifest.num_stages + 1)}
    for number, case in enumerate(cases):
        for exit, expected in case.group_by_exit(len(engine.manifest.exit_ends)).items():
            for cut, difference in _compare_routes(
                engine, variant, case.inputs, exit, expected, with_pairs=number == 0
            ):
                found[cut].append(difference)
    return {cut: combine_deviations(differences) for cut, differences in found.items()}


def _compare_routes(
    engine: Engine, variant: str, inputs: Tensors, exit: int, expected: Tensors, *, with_pairs: bool
) -> Iterator[tuple[int, Deviation]]:
    """Yield the last cut and the prediction's deviation for each split of the path to an exit.

    A pair of cuts is left out if its first cut alone changes the prediction.
    """
    end = engine.manifest.exit_ends[exit]
    info = engine.manifest.variants[variant]

    # A large model runs its parts as chains of single stages, so most routes are the same
    # computation.
    @cache
    def run_sessions(*sessions: tuple[int, int, int | None]) -> Deviation:
        tensors = [tensor.copy() for tensor in inputs]  # some operators change their inputs
        try:
            for session in sessions:
                tensors = engine.run(variant, *session, tensors)
            return measure_deviation(tensors, expected)
        except Exception as exc:  # noqa: BLE001  # ONNX Runtime's exceptions have no common base
            return Deviation(math.inf, math.inf, str(exc))

    def run_through(*cuts: int) -> Deviation:
        segments = [
            *((start, stop, None) for start, stop in pairwise((0, *cuts))),
            (cuts[-1], end, exit),
        ]
        return run_sessions(
            *(session for segment in segments for session in info.list_sessions(*segment))
        )

    uncut = run_sessions((0, end, exit))
    yield UNCUT, uncut
    alone = {cut: run_through(cut) for cut in range(1, end + 1)}
    yield from alone.items()
    for second in range(2, end) if with_pairs else ():
        harmless = [
            first
            for first in range(1, second)
            if alone[first].relative <= uncut.relative + TOLERANCE
        ]
        yield from ((second, run_through(first, second)) for first in harmless)
