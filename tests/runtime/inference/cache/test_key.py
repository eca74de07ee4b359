"""Tests of the keys of the result cache."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.inference.cache import make_question
from drlctl.runtime.inference.cache.key import find_lossy_cuts
from drlctl.runtime.messages import Decision


@pytest.fixture(scope="module")
def manifest(digits_model: Path) -> Manifest:
    """The manifest of digits-cnn."""
    return load_manifest(digits_model)


def test_another_build_is_another_version(manifest: Manifest) -> None:
    """A model's version depends on its files, not on measured times."""
    info = manifest.variants["fp32"]
    name, file = next(iter(info.segments.items()))
    changed = msgspec.structs.replace(
        info, segments={**info.segments, name: msgspec.structs.replace(file, sha256="0" * 64)}
    )
    slower = msgspec.structs.replace(
        info, stage_reference_s=tuple(2 * s for s in info.stage_reference_s)
    )
    version = manifest.version
    assert (
        msgspec.structs.replace(manifest, variants={**manifest.variants, "fp32": changed}).version
        != version
    )
    assert (
        msgspec.structs.replace(manifest, variants={**manifest.variants, "fp32": slower}).version
        == version
    )


def test_other_weights_or_thresholds_are_another_version(manifest: Manifest) -> None:
    """A model's version depends on its weights and its confidence thresholds."""
    info = manifest.variants["fp32"]
    assert info.weights is not None
    weights = msgspec.structs.replace(info.weights, sha256="0" * 64)
    versions = {manifest.version}
    for changed in (
        msgspec.structs.replace(info, weights=weights),
        msgspec.structs.replace(info, exit_thresholds=(0.1, 0.1)),
    ):
        versions.add(
            msgspec.structs.replace(
                manifest, variants={**manifest.variants, "fp32": changed}
            ).version
        )
    assert len(versions) == 3


def test_early_exits_and_lossy_codecs_are_part_of_the_key(manifest: Manifest) -> None:
    """The key depends on early exits and lossy codecs, but not on lossless ones."""
    whole = Decision(model=manifest.model, variant="fp32", cuts=(2, 4), exit=2)
    changes: tuple[dict[str, object], ...] = (
        {},
        {"early_exit": True},
        {"codec": "int8"},
        {"codec": "identity+zstd"},
    )
    plain, early, lossy, lossless = (
        make_question(manifest, msgspec.structs.replace(whole, **change), tenant="a")
        for change in changes
    )
    assert len({plain, early, lossy}) == 3
    assert (lossy.codec, lossy.lossy_cuts) == ("int8", (2, 4))
    assert lossless == plain


@pytest.mark.parametrize(
    ("codec", "cuts", "stage", "lossy_cuts"),
    [
        ("int8", (0, 0), 0, (0,)),  # the raw input is encoded on the device
        ("int8", (0, 3), 0, (0, 3)),
        ("int8", (2, 4), 2, (4,)),  # cut 2 was encoded before
        ("int8", (2, 2), 2, ()),
        ("int8+zstd", (2, 7), 0, (2,)),  # the second cut is the end: nothing crosses the wan
        ("int8", (7, 7), 0, ()),  # nothing leaves the device
        ("identity+zstd", (2, 4), 0, ()),  # nothing is lost
    ],
)
def test_lossy_cuts_by_hand(
    manifest: Manifest, codec: str, cuts: tuple[int, int], stage: int, lossy_cuts: tuple[int, ...]
) -> None:
    """Only cuts that are still to be encoded after this stage are part of the key."""
    decision = Decision(model=manifest.model, variant="fp32", cuts=cuts, exit=2, codec=codec)
    assert manifest.end(decision) == 7
    assert find_lossy_cuts(decision, manifest.end(decision), stage) == lossy_cuts
