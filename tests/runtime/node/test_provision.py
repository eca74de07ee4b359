"""Tests of the configuration of a node's models."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.errors import InvalidConfig, UnknownModel
from drlctl.runtime.messages import TIERS
from drlctl.runtime.node.config import ModelSources
from drlctl.runtime.node.provision import provide
from drlctl.runtime.transport.sockets import Context


def test_folders_are_loaded_at_once_unless_memory_is_bounded(digits_model: Path, tmp_path: Path) -> None:
    """Models in folders are loaded at the start, unless there is a memory limit or `preload` is off."""
    folder, store = (str(digits_model),), str(tmp_path)
    with Context() as context:
        assert provide(ModelSources(model_dirs=folder, store_dir=store), "device", None, context, "").in_memory
        lazy = provide(ModelSources(model_dirs=folder, store_dir=store, preload=False), "device", None, context, "")
        bounded = provide(ModelSources(model_dirs=folder, store_dir=store), "device", 10**6, context, "")
    for provision in (lazy, bounded):
        assert provision.model_memory is not None
        assert provision.model_memory.num_bytes == 0
        assert set(provision.manifests) == {"digits-cnn"}


def test_missing_models_are_refused(digits_model: Path, tmp_path: Path) -> None:
    """Models that cannot be fetched, found or loaded raise errors at the start."""
    store = str(tmp_path / "store")
    with Context() as context:
        with pytest.raises(InvalidConfig, match="without a node above"):
            provide(ModelSources(models=("digits-cnn",), store_dir=store), "edge", None, context, "")
        with pytest.raises(InvalidConfig, match="does not fit"):
            provide(ModelSources(model_dirs=(str(digits_model),), store_dir=store, preload=True), "device", 1000, context, "")
        with pytest.raises(UnknownModel, match="no model in"):
            provide(ModelSources(model_dirs=(str(tmp_path),), store_dir=store), TIERS[0], None, context, "")
