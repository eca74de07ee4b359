"""Tests of the checks by a model's manifest."""

from __future__ import annotations

import itertools
import shutil
from pathlib import Path

import pytest

from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, load_manifest, read_stored
from drlctl.runtime.errors import InvalidDecision, InvalidTensor, UnknownModel
from drlctl.runtime.messages import TIERS, Decision, TensorSpec, Tier


def decision(**changes: object) -> Decision:
    """A valid decision for digits-cnn, with these fields changed."""
    fields: dict[str, object] = {
        "model": "digits-cnn",
        "variant": "int8",
        "cuts": (1, 3),
        "exit": 1,
    } | changes
    return Decision(**fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        ({"model": "other"}, UnknownModel, "got one for 'other'"),
        ({"variant": "int4"}, UnknownModel, "'int4'.*There is"),
        ({"exit": 3}, InvalidDecision, "exits are 0..2"),
        ({"exit": 0, "cuts": (0, 4)}, InvalidDecision, "ends after 3 stages"),
        ({"codec": "zip"}, InvalidDecision, "codec 'zip'"),
    ],
)
def test_impossible_decisions_are_refused(
    digits_model: Path, changes: dict[str, object], error: type[Exception], message: str
) -> None:
    """The error for an impossible decision says what the model supports."""
    with pytest.raises(error, match=message):
        load_manifest(digits_model).check(decision(**changes))


def test_possible_decisions_pass(digits_model: Path) -> None:
    """All partition points up to the exit's end are valid."""
    manifest = load_manifest(digits_model)
    for exit, end in enumerate(manifest.exit_ends):
        manifest.check(decision(exit=exit, cuts=(0, end)))
        manifest.check(decision(exit=exit, cuts=(end, end)))


def test_segments_of_a_tier_are_those_that_decisions_give_it(digits_model: Path) -> None:
    """`segments` lists exactly the segments that valid decisions use, and the single stages that a
    node times.
    """
    manifest = load_manifest(digits_model)
    given: dict[Tier, set[tuple[int, int, int | None]]] = {
        tier: set(manifest.list_stages()) for tier in TIERS
    }
    for tier, (exit, end) in itertools.product(TIERS, enumerate(manifest.exit_ends)):
        for cuts in itertools.combinations_with_replacement(range(end + 1), 2):
            start, stop = manifest.get_stage_range(decision(exit=exit, cuts=cuts), tier)
            if start < stop:
                given[tier].add((start, stop, exit if stop == end else None))

    for tier in TIERS:
        assert len(manifest.list_segments(tier)) == len(given[tier])
        assert set(manifest.list_segments(tier)) == given[tier]
    assert set(manifest.list_segments()) == set.union(*given.values())


@pytest.mark.parametrize(
    "specs",
    [
        (),
        (TensorSpec(shape=(1, 16, 32, 32), dtype="float32"),),
        (TensorSpec(shape=(1, 16, 32), dtype="uint8"),),
        (TensorSpec(shape=(1, 16, 32, 32), dtype="uint8"),) * 2,
    ],
)
def test_foreign_tensors_are_refused(digits_model: Path, specs: tuple[TensorSpec, ...]) -> None:
    """The error for unexpected tensors names the expected and the given ones."""
    with pytest.raises(InvalidTensor, match=r"carries uint8\[1, 16, 32, 32\]; got "):
        load_manifest(digits_model).check_tensors("int8", 1, specs)


def test_corrupt_segment_is_refused(digits_model: Path, tmp_path: Path) -> None:
    """A segment file with one flipped bit is refused."""
    segment = load_manifest(digits_model).variants["int8"].segments["6-7"]
    copy = tmp_path / segment.path
    copy.parent.mkdir()
    shutil.copy(digits_model / segment.path, copy)
    assert len(read_stored(tmp_path, segment)) == segment.num_bytes
    data = bytearray(copy.read_bytes())
    data[len(data) // 2] ^= 1
    copy.write_bytes(data)
    with pytest.raises(UnknownModel, match="corrupt"):
        read_stored(tmp_path, segment)

    copy.unlink()
    with pytest.raises(UnknownModel, match="cannot read"):
        read_stored(tmp_path, segment)


@pytest.mark.parametrize("content", [None, b"", b"{", b'{"model": 3}', b'{"model": "\xff"}'])
def test_corrupt_manifest_is_refused(tmp_path: Path, content: bytes | None) -> None:
    """A missing, truncated or foreign manifest raises UnknownModel."""
    if content is not None:
        (tmp_path / MANIFEST_NAME).write_bytes(content)
    with pytest.raises(UnknownModel):
        load_manifest(tmp_path)
