"""Near copies count as one example, and never stand on both sides of a test."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.media.images import Frame, ImageFiles, ImageSpec
from drlctl.runtime.models.datasets.near_copies import number_shots, select_unmeasured
from drlctl.runtime.models.datasets.sample import _choose, _order_by_shot
from tests.support.models.shots import write_shots

pytestmark = pytest.mark.slow


def make_examples(files, side=64):
    images = ImageFiles([file.read_bytes() for file in files], 3, Frame(side, side, ImageSpec()))
    return Examples(images=images, labels=np.full(len(files), -1))


def divide(folder):
    """The names in each of three equal parts."""
    images = [(file, -1) for file in sorted(folder.iterdir())]
    sizes = dict.fromkeys(("train", "validation", "test"), 200)
    parts = _choose({"test": images}, sizes, np.random.default_rng(0), _order_by_shot)
    return [[file.stem for file, _ in part] for part in parts.values()]


def test_shifted_frames_are_one_shot_and_a_damaged_file_is_another(tmp_path: Path) -> None:
    files = sorted(write_shots(tmp_path / "shots", 20, 3, max_shift=4).iterdir())
    assert number_shots([*files, b"no image"]).tolist() == [*np.arange(20).repeat(3), 20]


def test_each_shot_goes_into_one_part(tmp_path: Path) -> None:
    parts = divide(write_shots(tmp_path / "shots", 12, 5))
    shots = [{name[:3] for name in part} for part in parts]
    assert list(map(len, shots)) == [4, 4, 4]
    assert len(set().union(*shots)) == 12
    assert len({name[:3] for name in parts[0][:5]}) > 1, "the first examples calibrate"


def test_a_fixed_view_is_divided_by_time_and_keeps_its_frames(tmp_path: Path) -> None:
    folder = write_shots(tmp_path / "view", 1, 30)
    train, validation, test = divide(folder)
    assert max(train) < min(validation) <= max(validation) < min(test)

    files = sorted(folder.iterdir())
    splits = {"train": make_examples(files[:10]), "test": make_examples(files[9:])}
    assert len(select_unmeasured(splits).labels) == 9


@pytest.mark.parametrize(("side", "num_kept"), [(64, 4), (28, 14)])
def test_a_users_own_parts_lose_their_near_copies_unless_the_images_are_tiny(
    tmp_path: Path, side: int, num_kept: int
) -> None:
    files = sorted(write_shots(tmp_path / "shots", 8, 3).iterdir())
    splits = {"train": make_examples(files[:14], side), "test": make_examples(files[14:], side)}
    assert len(select_unmeasured(splits).labels) == num_kept
