"""Tests of reading folders of images, with a subfolder for each class."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from PIL import Image

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.models.datasets import folder
from tests.support.models.dataset_writers import write_image

GREY = np.arange(6 * 4, dtype=np.uint8).reshape(6, 4)
COLOUR = np.arange(6 * 4 * 3, dtype=np.uint8).reshape(6, 4, 3)


def test_grey_images_keep_one_channel(tmp_path: Path) -> None:
    """Grey images have one channel, and sorted subfolders are the classes."""
    write_image(tmp_path / "dog" / "1.png", GREY)
    write_image(tmp_path / "cat" / "1.PNG", GREY + 1)
    write_image(tmp_path / "cat" / "2.bmp", GREY + 2)
    (tmp_path / "cat" / "notes.txt").write_text("no image")
    (tmp_path / "empty").mkdir()
    found = folder.load(tmp_path)
    assert found.classes == ("cat", "dog")
    assert found.splits["train"].labels.tolist() == [0, 0, 1]
    np.testing.assert_array_equal(
        found.splits["train"].images[:, 0, 0], np.stack([GREY + 1, GREY + 2, GREY])
    )


def test_one_coloured_image_makes_all_coloured(tmp_path: Path) -> None:
    """If one image has colours, all have three channels."""
    write_image(tmp_path / "a" / "1.png", COLOUR)
    write_image(tmp_path / "b" / "1.png", GREY)
    images = folder.load(tmp_path).splits["train"].images
    np.testing.assert_array_equal(images[0, 0], COLOUR.transpose(2, 0, 1))
    np.testing.assert_array_equal(images[1, 0], np.stack([GREY] * 3))


def test_of_sixteen_bits_the_high_byte_counts(tmp_path: Path) -> None:
    """16-bit images are scaled to 8 bits."""
    deep = (GREY.astype(np.uint16) << 8) + 77
    write_image(tmp_path / "b" / "1.png", GREY)
    (tmp_path / "a").mkdir()
    for name in ("1.png", "2.pgm"):
        Image.fromarray(deep).save(tmp_path / "a" / name)
    images = folder.load(tmp_path).splits["train"].images
    np.testing.assert_array_equal(images[:, 0], np.stack([GREY] * 3)[:, None])


def test_official_parts_are_respected(tmp_path: Path) -> None:
    """Folders named train, val and test are splits."""
    for name in ("train/a/1.png", "train/b/1.png", "val/a/1.png", "test/b/1.png", "test/b/2.png"):
        write_image(tmp_path / name, GREY)
    found = folder.load(tmp_path)
    assert {part: examples.labels.tolist() for part, examples in found.splits.items()} == {
        "train": [0, 1],
        "validation": [0],
        "test": [1, 1],
    }


def test_a_class_may_be_called_train(tmp_path: Path) -> None:
    for name in ("bus/1.png", "train/1.png"):
        write_image(tmp_path / name, GREY)
    assert folder.load(tmp_path).classes == ("bus", "train")


def test_parts_in_a_subfolder_are_found(tmp_path: Path) -> None:
    """A clone of a data set's repository can be used as it is."""
    for name in (
        "samples/1.png",
        "data/train/fruit/a/1.png",
        "data/train/b/1.png",
        "data/test/b/1.png",
        "data/icons/b/1.png",
    ):
        write_image(tmp_path / name, GREY)

    found = folder.load(tmp_path)
    assert found.classes == ("b", "fruit/a")
    assert {part: len(examples.labels) for part, examples in found.splits.items()} == {
        "train": 2,
        "test": 1,
    }


def test_mixed_sizes_name_two_offenders(tmp_path: Path) -> None:
    """The error for images of different sizes names two of them."""
    write_image(tmp_path / "a" / "1.png", GREY)
    write_image(tmp_path / "b" / "1.png", GREY.T)
    with pytest.raises(InvalidDataset, match=r"a/1\.png is 4x6 and .*b/1\.png 6x4"):
        folder.load(tmp_path)


def test_new_classes_outside_training_are_refused(tmp_path: Path) -> None:
    """Classes that are missing in the training split are refused."""
    for name in ("train/a/1.png", "train/b/1.png", "test/c/1.png"):
        write_image(tmp_path / name, GREY)
    with pytest.raises(InvalidDataset, match="classes c "):
        folder.load(tmp_path)


def test_one_class_is_not_enough(tmp_path: Path) -> None:
    """A folder with one class is refused."""
    write_image(tmp_path / "a" / "1.png", GREY)
    assert not folder.matches(tmp_path)
    with pytest.raises(InvalidDataset, match="at least 2"):
        folder.load(tmp_path)


def test_huge_images_are_refused_by_their_headers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An image with too many pixels is refused before it is decoded."""
    write_image(tmp_path / "a" / "1.png", GREY)
    write_image(tmp_path / "b" / "1.png", GREY)
    for limit in (23, 11):
        monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", limit)
        with pytest.raises(InvalidDataset, match="not a readable image"):
            folder.load(tmp_path)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two images, one of which the test damages."""
    path = tmp_path_factory.mktemp("pair")
    for name in ("a/1.png", "b/1.png"):
        write_image(path / name, COLOUR)
    return path


@given(st.data())
def test_damaged_images_are_one_error(pair: Path, data: st.DataObject) -> None:
    """A damaged image is read, or raises InvalidDataset."""
    whole = (pair / "b" / "1.png").read_bytes()
    damaged = bytearray(whole[: data.draw(st.integers(0, len(whole)))])
    for index in data.draw(st.lists(st.integers(0, max(0, len(damaged) - 1)), max_size=3)):
        if damaged:
            damaged[index] ^= data.draw(st.integers(1, 255))
    (pair / "a" / "1.png").write_bytes(damaged)
    try:
        assert folder.load(pair).splits["train"].images.shape == (2, 1, 3, 6, 4)
    except InvalidDataset:
        pass
