"""Tests of registering a user's own models."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest

from drlctl.runtime.errors import InvalidConfig, UnknownModel
from drlctl.runtime.models.registry import find_spec, list_names, register
from drlctl.runtime.models.spec.zoo import ZOO, ModelSpec

pytestmark = pytest.mark.usefixtures("_own_cache")

OWN = msgspec.structs.replace(ZOO["resnet"], name="own@images")


def test_registered_is_found() -> None:
    """A registered specification is found by its name, and a later one replaces it."""
    register(OWN)
    assert find_spec(OWN.name) == OWN
    assert list_names() == [*sorted(ZOO), OWN.name]
    later = msgspec.structs.replace(OWN, max_stages=3)
    register(later)
    assert find_spec(OWN.name) == later


def test_the_zoo_cannot_be_shadowed() -> None:
    """Names of built-in models cannot be registered."""
    with pytest.raises(InvalidConfig, match="choose another one with --name"):
        register(ZOO["resnet"])
    assert find_spec("resnet") is ZOO["resnet"]


@pytest.mark.parametrize("name", ["", "../own", "a/b", ".hidden", "x" * 65, "a\0b"])
def test_names_are_not_paths(name: str) -> None:
    """Names that contain a path are refused."""
    with pytest.raises(UnknownModel, match="unknown model"):
        find_spec(name)
    with pytest.raises(InvalidConfig, match="name"):
        ModelSpec(**(msgspec.structs.asdict(OWN) | {"name": name}))


@pytest.mark.parametrize(
    "data", [b"", b"{}", b"\xff", msgspec.json.encode({"spec": OWN}).replace(b"fp32", b"fp99")]
)
def test_corrupt_file_is_one_clear_error(data: bytes, tmp_path: Path) -> None:
    """The error for a corrupt specification names the fix."""
    register(OWN)
    (path,) = (tmp_path / "models").glob("own*")
    path.write_bytes(data)
    with pytest.raises(UnknownModel, match=r"add (it|the model) again"):
        find_spec(OWN.name)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"variants": ()}, "at least one name"),
        ({"variants": ("fp32", "fp32")}, "none twice"),
        ({"variants": ("pruned",)}, "need a factory and labelled data"),
        ({"flops_shares": {"lowres": 0.5}}, "a share between 0 and 1"),
        ({"flops_shares": {"pruned": 1.0}}, "a share between 0 and 1"),
    ],
)
def test_impossible_specifications_are_refused(change: dict[str, Any], message: str) -> None:
    """Invalid specifications are refused."""
    with pytest.raises(InvalidConfig, match=message):
        ModelSpec(**(msgspec.structs.asdict(OWN) | change))
