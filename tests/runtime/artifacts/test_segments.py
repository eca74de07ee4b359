"""Tests of the list of files that each tier needs."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.artifacts.manifest import load_manifest, name_segment
from drlctl.runtime.artifacts.segments import list_files
from drlctl.runtime.artifacts.store import ArtifactStore, StoredModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import TIERS, Tier


@pytest.mark.parametrize("tier", TIERS)
def test_the_listed_files_are_enough_for_all_segments(
    digits_model: Path, tier: Tier, tmp_path: Path
) -> None:
    manifest = load_manifest(digits_model)
    store = ArtifactStore(tmp_path, 1 << 30)
    for file in list_files(manifest, tier):
        store.keep(file.sha256, (digits_model / file.path).read_bytes())
    engine = Engine(StoredModel(manifest, store))
    engine.preload(tier)
    assert engine.list_providers().keys() == manifest.variants.keys()


def test_a_node_fetches_the_whole_graph_which_is_faster_than_its_stages(
    digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model counts as large, because a small one has a graph for every segment anyway."""
    for limit in ("SMALL_WEIGHTS_BYTES", "LARGE_WEIGHTS_BYTES"):
        monkeypatch.setattr(f"drlctl.runtime.artifacts.manifest.{limit}", 1)
    manifest = load_manifest(digits_model)
    assert manifest.variants["fp32"].segments[name_segment(*manifest.whole_segment)] in list_files(
        manifest, "edge"
    )
