"""Tests of when the simulator is compiled again."""

from __future__ import annotations

import runpy
from pathlib import Path

import numba
import pytest

from drlctl.envs.simulation.compiled import compiler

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
