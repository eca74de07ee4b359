"""Tests of measuring the memory of a loaded variant."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.errors import UnknownModel
from drlctl.runtime.models.building.memory_use import measure_loaded_bytes

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_a_loaded_variant_takes_memory(tiny_cache: Path) -> None:
    """The memory of a loaded variant is plausible."""
    (directory,) = (path for path in (tiny_cache / "models").iterdir() if path.is_dir())
    assert 100_000 < measure_loaded_bytes(directory, "fp32") < 500_000_000


def test_unknown_variants_are_refused(tiny_cache: Path) -> None:
    """An unknown variant raises an error."""
    (directory,) = (path for path in (tiny_cache / "models").iterdir() if path.is_dir())
    with pytest.raises(UnknownModel, match="fp64"):
        measure_loaded_bytes(directory, "fp64")
