"""A data set of labelled images."""

from __future__ import annotations

import msgspec

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidDataset

PARTS = ("train", "validation", "test")


class Dataset(msgspec.Struct, frozen=True, kw_only=True):
    """Classes, and disjoint examples of each split.

    Raises InvalidDataset if they are not consistent.
    """

    classes: tuple[str, ...]
    """Names in the order of the labels."""
    splits: dict[str, Examples]
    """"train", and also "validation" and "test" if the data set has them."""

    def __post_init__(self) -> None:
        shape = self.splits["train"].images.shape[1:]
        for name, part in self.splits.items():
            _check(name, part, shape, len(self.classes))


def _check(name: str, part: Examples, shape: tuple[int, ...], num_classes: int) -> None:
    images = part.array
    labels = part.labels
    if images.size == 0:
        raise InvalidDataset(
            f"part {name!r} must have images that are not empty, got {list(images.shape)}"
        )
    if images.shape[1:] != shape:
        raise InvalidDataset(
            f"part {name!r} must have images {list(shape)} like 'train', got"
            f" {list(images.shape[1:])}"
        )
    if labels.shape != (len(images),):
        raise InvalidDataset(
            f"part {name!r} must have one label for each image, got {len(images)} images and"
            f" {len(labels)} labels"
        )
    if not 0 <= labels.min() <= labels.max() < num_classes:
        raise InvalidDataset(
            f"part {name!r} has labels {labels.min()}..{labels.max()}; {num_classes} classes allow"
            f" 0..{num_classes - 1}"
        )
