"""Tests of converting images to grey and reducing them."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.inference.thumbnails import average_blocks, convert_to_grey, make_thumbnail


def test_grey_weighs_the_colours() -> None:
    """Grey is 0.299 R + 0.587 G + 0.114 B."""
    image = np.array([100, 50, 200], dtype=np.uint8).reshape(1, 3, 1, 1)
    assert convert_to_grey(image) == pytest.approx(np.array([[82.05]]))


def test_grey_of_one_channel_is_the_channel() -> None:
    """An image with one channel stays the same."""
    image = np.arange(6, dtype=np.uint8).reshape(1, 1, 2, 3)
    np.testing.assert_array_equal(convert_to_grey(image), image[0, 0])


@pytest.mark.parametrize("shape", [(4, 4), (2, 4, 4), (2, 1, 4, 4), (1, 1, 0, 4)])
def test_what_is_no_image_is_refused(shape: tuple[int, ...]) -> None:
    """Tensors that are no single image with 1 or 3 channels are refused."""
    with pytest.raises(InvalidTensor, match="expected an image"):
        convert_to_grey(np.zeros(shape, dtype=np.uint8))


def test_block_means_by_hand() -> None:
    """Block means have hand-computed values, also if the cells differ in size."""
    np.testing.assert_allclose(average_blocks(np.array([[0, 2, 3, 6, 9]]), 1, 2), [[1, 6]])
    np.testing.assert_allclose(
        average_blocks(np.arange(16).reshape(4, 4), 2, 2), [[2.5, 4.5], [10.5, 12.5]]
    )


@given(st.integers(1, 20), st.integers(1, 20), st.integers(1, 24), st.integers(1, 24))
def test_cells_tile_the_plane(height: int, width: int, num_rows: int, num_columns: int) -> None:
    """Each cell is the mean of its pixels, and a grid finer than the image returns the image."""
    plane = (
        np.random.default_rng(height * 31 + width)
        .integers(0, 256, (height, width))
        .astype(np.uint8)
    )
    means = average_blocks(plane, num_rows, num_columns)
    rows, columns = min(height, num_rows), min(width, num_columns)
    assert means.shape == (rows, columns)
    for row in range(rows):
        for column in range(columns):
            cell = plane[
                row * height // rows : (row + 1) * height // rows,
                column * width // columns : (column + 1) * width // columns,
            ]
            assert means[row, column] == pytest.approx(cell.mean(), rel=1e-5)


def test_thumbnail_is_small_and_grey() -> None:
    """The thumbnail of a colour image is grey and small."""
    assert make_thumbnail(np.full((1, 3, 6, 4), 7, dtype=np.uint8), 2) == pytest.approx(
        np.full((2, 2), 7.0)
    )
