"""Tests of models that are built from photographs of the user."""

from __future__ import annotations

import io
import sys
import tarfile
from pathlib import Path

import pytest

from drlctl.runtime.errors import InvalidDataset, MissingExtra
from drlctl.runtime.files import write_atomically
from drlctl.runtime.models.added import hub
from drlctl.runtime.models.recipes import RECIPES
from drlctl.runtime.models.registry import find_spec


@pytest.fixture
def _empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DRLCTL_CACHE", str(tmp_path / "cache"))
    monkeypatch.delenv("DRLCTL_DATA", raising=False)


@pytest.mark.usefixtures("_empty_cache")
def test_what_is_missing_is_named_with_its_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """First the photographs are asked for, then the weights."""
    with pytest.raises(InvalidDataset, match="DRLCTL_DATA is not set; get them from https://"):
        find_spec("grocery")
    monkeypatch.setenv("DRLCTL_DATA", str(tmp_path))
    with pytest.raises(InvalidDataset, match="has none of"):
        find_spec("grocery")
    (tmp_path / "GroceryStoreDataset").mkdir()
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    with pytest.raises(MissingExtra, match=r"extra hub.*cache/weights/efficientnet_lite0\.safetensors"):
        find_spec("grocery")


@pytest.mark.usefixtures("_empty_cache")
def test_weights_come_from_the_cache_or_the_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub, "download", Path)
    assert RECIPES["grocery"].weights_file() == Path("timm/efficientnet_lite0.ra_in1k/model.safetensors")
    own = tmp_path / "cache/weights/efficientnet_lite0.safetensors"
    write_atomically(own, b"")
    assert RECIPES["grocery"].weights_file() == own


@pytest.mark.usefixtures("_empty_cache")
def test_an_archive_is_unpacked_inside_its_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Members with paths that lead out of the folder are left out."""
    with tarfile.open(tmp_path / "grocery.tar", "w") as archive:
        for name in ("train/kiwi/1.jpg", "../outside.jpg", "/tmp/outside.jpg"):
            member = tarfile.TarInfo(name)
            member.size = 3
            archive.addfile(member, io.BytesIO(b"jpg"))
    monkeypatch.setenv("DRLCTL_DATA", str(tmp_path))
    folder = RECIPES["grocery"].photographs()
    assert [path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()] == ["train/kiwi/1.jpg"]
    assert not list(tmp_path.rglob("outside.jpg"))
