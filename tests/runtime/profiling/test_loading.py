"""Tests of measuring the time to load models."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.profiling.loading import measure_loading, split_load_s
from drlctl.runtime.protocol.loading.model_memory import ModelMemory


def test_loading_time_is_divided_into_session_and_stages() -> None:
    """`split_load_s` divides loading times into a part per session and one per stage, all at least 0."""
    fixed_s, stage_s = split_load_s([4.0, 5.0, 3.0], 6.0)
    assert (fixed_s, stage_s) == (pytest.approx(3.0), pytest.approx((1.0, 2.0, 0.0)))
    assert split_load_s([4.0, 5.0, 3.0], 20.0) == (0.0, (4.0, 5.0, 3.0))
    assert split_load_s([4.0, 5.0, 1.0], 1.0) == (1.0, (3.0, 4.0, 0.0))
    assert split_load_s([4.0], 4.0) == (0.0, (4.0,))


@pytest.mark.slow
def test_a_real_model_s_files_and_seconds(digits_model: Path) -> None:
    """A real model has the manifest's bytes and plausible times."""
    manifest, loading = load_manifest(digits_model), measure_loading(digits_model)
    assert loading.variants.keys() == manifest.variants.keys()
    for variant, info in loading.variants.items():
        whole = Segment(model=manifest.model, variant=variant, start=0, stop=manifest.num_stages, exit=len(manifest.exit_ends) - 1)
        segment = f"0-{whole.stop}x{whole.exit}"
        assert info.graph_bytes[segment] + info.weights_bytes == ModelMemory([manifest], None).needed_bytes([whole])
        assert len(info.stage_s) == manifest.num_stages
        assert min(info.session_s, *info.stage_s, info.weights_s) >= 0
        assert 1e-4 < info.load_s(0, manifest.num_stages) < 5
    assert 0 < loading.keep_s < 5
    assert 0 < loading.read_s_per_byte < 1e-6
