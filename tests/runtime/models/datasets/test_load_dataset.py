"""Tests of finding, reading and splitting data sets."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.models.datasets import load_dataset
from drlctl.runtime.models.datasets.splitting import complete_splits
from tests.support.models.dataset_writers import write_image


def numbered(labels: np.ndarray) -> Examples:
    """Images that contain their own index."""
    numbers = np.arange(len(labels))
    values = np.stack([numbers // 256, numbers % 256], axis=1).astype(np.uint8)
    return Examples(images=values[:, None, None, None, :], labels=labels)


def numbers(examples: Examples) -> list[int]:
    """The indices of such images."""
    values = examples.images.reshape(len(examples.labels), 2).astype(int)
    return (values[:, 0] * 256 + values[:, 1]).tolist()


@pytest.mark.slow
@settings(max_examples=40)
@given(st.integers(2, 5), st.integers(20, 60), st.integers(0, 2**32 - 1))
def test_splits_are_disjoint_whole_and_stratified(num_classes: int, each: int, seed: int) -> None:
    """Splits are disjoint, complete and stratified by class."""
    labels = np.repeat(np.arange(num_classes), each)
    splits = complete_splits({"train": numbered(labels)}, seed)
    assert sorted(number for part in splits.values() for number in numbers(part)) == list(
        range(len(labels))
    )
    for part in splits.values():
        counts = np.bincount(part.labels, minlength=num_classes)
        assert counts.max() - counts.min() <= 1
        assert all(
            label == labels[number]
            for label, number in zip(part.labels, numbers(part), strict=True)
        )


def test_seed_decides() -> None:
    """The split depends on the seed only."""
    parts = {"train": numbered(np.repeat([0, 1, 2], 30))}
    first, again, other = (numbers(complete_splits(parts, seed)["test"]) for seed in (1, 1, 2))
    assert first == again
    assert sorted(first) != sorted(other)


def test_official_parts_stay_as_they_are() -> None:
    """Existing splits stay as they are, and missing ones come from the training split."""
    official = numbered(np.array([0, 1, 0]))
    splits = complete_splits({"train": numbered(np.repeat([0, 1], 50)), "test": official}, 0)
    assert splits["test"] is official
    assert len(splits["validation"].labels) == 10
    assert len(splits["train"].labels) == 90


def test_official_parts_are_mixed_where_they_lie_class_by_class() -> None:
    """A split that is sorted by class is shuffled by the seed."""
    listed = numbered(np.repeat([0, 1, 2], 40))
    parts = {"train": listed, "validation": listed, "test": listed}
    splits = complete_splits(parts, 0)
    for part in splits.values():
        assert set(part.labels[:20].tolist()) == {0, 1, 2}
        assert sorted(numbers(part)) == numbers(listed)
        np.testing.assert_array_equal(part.labels, listed.labels[numbers(part)])
    assert numbers(complete_splits(parts, 0)["test"]) == numbers(splits["test"])
    assert numbers(complete_splits(parts, 1)["test"]) != numbers(splits["test"])


def test_a_class_of_one_cannot_be_split() -> None:
    """A class with fewer examples than splits is refused."""
    with pytest.raises(InvalidDataset, match="every class"):
        complete_splits({"train": numbered(np.array([0] * 30 + [1]))}, 0)


def test_a_folder_is_divided_if_it_has_classes(tmp_path: Path) -> None:
    for number in range(40):
        write_image(tmp_path / str(number % 2) / f"{number}.png", np.zeros((8, 8)))
    splits = load_dataset(tmp_path).splits
    assert [len(splits[split].labels) for split in ("train", "validation", "test")] == [29, 3, 8]
    with pytest.raises(InvalidDataset, match="need a subfolder for each class"):
        load_dataset(tmp_path / "0")


def test_digits_are_built_in() -> None:
    """`digits` needs no path, and the error for an unknown name lists the built-in ones."""
    dataset = load_dataset("digits", 3)
    assert dataset.classes == tuple("0123456789")
    assert {split: len(part.labels) for split, part in dataset.splits.items()} == {
        "train": 1100,
        "validation": 337,
        "test": 360,
    }
    with pytest.raises(InvalidDataset, match="use digits or the path of a directory"):
        load_dataset("no/such/place")


def test_a_file_is_no_data_set_for_training(tmp_path: Path) -> None:
    """The error for a file says that a folder is needed."""
    (tmp_path / "texts.npz").touch()
    with pytest.raises(InvalidDataset, match=r"texts.npz is a file, but .* give the folder"):
        load_dataset(tmp_path / "texts.npz")
