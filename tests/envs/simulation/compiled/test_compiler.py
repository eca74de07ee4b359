"""Tests of how the simulator is compiled, and when again."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import NamedTuple

import numba
import numpy as np
import pytest

from drlctl.envs.simulation.compiled import compiler, reference_type  # noqa: F401
from drlctl.envs.simulation.compiled.references import refer_to

SOURCE = '''
def double(x):
    """Twice x."""
    return 2 * x
'''
OTHER_PROSE = '''"""A module."""

# A comment.
def double(x):
    """Return twice the value."""

    return (2 * x)
'''


@pytest.mark.parametrize(
    ("edited", "is_same"),
    [(OTHER_PROSE, True), (SOURCE.replace("2", "3"), False)],
)
def test_only_code_counts_for_the_cache_key(tmp_path: Path, edited: str, *, is_same: bool) -> None:
    path = tmp_path / "module.py"
    path.write_text(SOURCE)
    before = compiler.dump_code(path)

    path.write_text(edited)
    assert (compiler.dump_code(path) == before) == is_same


@pytest.mark.slow
def test_numba_recompiles_only_for_another_key(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(numba.config, "CACHE_DIR", str(tmp_path))
    path = tmp_path / "module.py"

    def is_cached(source: str, digest: str) -> bool:
        path.write_text(source)
        function = runpy.run_path(str(path), run_name="__main__")["double"]
        compiled = compiler._compile(function, digest)
        assert compiled(4) == 8
        return bool(compiled.stats.cache_hits)

    assert not is_cached(SOURCE, "first")
    assert is_cached(OTHER_PROSE, "first")
    assert not is_cached(OTHER_PROSE, "second")


class Counter(NamedTuple):
    step: int
    counts: np.ndarray


@pytest.mark.slow
def test_each_reference_has_the_fields_of_its_own_tuple() -> None:
    @numba.njit(**compiler.OPTIONS)
    def add(target, source, place):
        target.counts[place] += source.step

    @numba.njit(**compiler.OPTIONS)
    def count(first, second):
        for place in range(2):
            one = refer_to(Counter(place + 1, first))
            other = refer_to(Counter(10, second))
            add(one, other, place)
            add(other, one, place)

    first, second = np.zeros(2), np.zeros(2)
    count(first, second)

    assert (first.tolist(), second.tolist()) == ([10, 10], [1, 2])
