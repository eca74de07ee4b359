"""Tests of the version and the format of a model."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import Evidence
from drlctl.runtime.artifacts.manifest import (
    FORMAT,
    ImageInput,
    Manifest,
    SegmentFile,
    VariantInfo,
    parse_manifest,
)
from drlctl.runtime.artifacts.version import NOT_IN_VERSION
from drlctl.runtime.errors import UnknownModel
from tests.support.core.machines import tiny_manifest

TINY = replace(tiny_manifest(), images=ImageInput())


def with_variant(**changes: Any) -> Manifest:
    return replace(TINY, variants={"fp32": replace(TINY.variants["fp32"], **changes)})


def test_everything_that_decides_the_prediction_counts() -> None:
    """Files, class names, preprocessing, the meaning of outputs and thresholds each give another
    version.
    """
    changed = [
        with_variant(segments={"0-1": SegmentFile(path="0-1.onnx", sha256="0" * 64, num_bytes=1)}),
        with_variant(segments={"0-1": SegmentFile(path="0-1.onnx", sha256="1" * 64, num_bytes=1)}),
        with_variant(exit_thresholds=(0.5,)),
        replace(TINY, classes=("c", "b", "a")),
        replace(TINY, images=ImageInput(resize=4)),
        replace(TINY, prediction_type="embedding"),
    ]
    assert len({manifest.version for manifest in [TINY, *changed]}) == 1 + len(changed)


def test_measurements_and_hosts_do_not_count() -> None:
    """The list of such fields has no name that is not a field."""
    measured = with_variant(
        stage_reference_s=(1.0, 2.0, 3.0),
        accuracy={"test": (0.5, 0.6)},
        reconstruction_ssim=(1.0, 0.5, 0.2, 0.1),
    )
    elsewhere = replace(
        measured, built_on="another", dataset="/another/folder", images=ImageInput(decode_s=0.1)
    )
    assert elsewhere.version == TINY.version
    assert {
        name
        for kind in (Manifest, VariantInfo, ImageInput, Evidence)
        for name in kind.__struct_fields__
    } >= NOT_IN_VERSION


def test_a_new_field_counts_only_without_its_default() -> None:
    class Later(Manifest, frozen=True, kw_only=True):
        colours: str = "rgb"
        names: dict[str, str] = msgspec.field(default_factory=dict)

    later = Later(**msgspec.structs.asdict(TINY))
    assert later.version == TINY.version
    assert replace(later, colours="bgr").version != TINY.version


def test_an_upgrade_keeps_versions() -> None:
    """If this fails, the profiles and bundles of all users are refused."""
    assert TINY.version == "08248fa6f56189a8"


def test_a_version_in_the_file_is_not_trusted() -> None:
    forged = msgspec.to_builtins(TINY) | {"version": "0123456789abcdef"}
    assert parse_manifest(msgspec.json.encode(forged), "the file").version == TINY.version


def test_another_format_is_one_clear_error() -> None:
    """Also if its fields are unknown. A manifest without a format has the first one."""
    with pytest.raises(
        UnknownModel, match=f"upgrade drlctl on this host: the file .*format {FORMAT + 1}"
    ):
        parse_manifest(msgspec.json.encode({"format": FORMAT + 1}), "the file")
    without = {name: value for name, value in msgspec.to_builtins(TINY).items() if name != "format"}
    with pytest.raises(UnknownModel, match=r"has format 1.*add the model again"):
        parse_manifest(msgspec.json.encode(without), "the file")
