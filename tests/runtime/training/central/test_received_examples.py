"""Storage of uploaded examples without gaps, and their validation."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.training.central.received_examples import ReceivedExamples
from drlctl.runtime.training.common.tasks import Held

IMAGES = np.arange(10 * 4, dtype=np.uint8).reshape(10, 1, 1, 2, 2)
LABELS = np.arange(10, dtype=np.int64) % 3


def segment(first: int, stop: int) -> Examples:
    """Consecutive examples out of ten."""
    return Examples(images=IMAGES[first:stop], labels=LABELS[first:stop])


def empty(folder: Path | None = None) -> ReceivedExamples:
    """A store for three classes and 2 x 2 pixels."""
    return ReceivedExamples(segment(0, 1), 3, folder)


@given(st.lists(st.tuples(st.integers(0, 9), st.integers(1, 10)), max_size=30))
def test_whatever_the_order_there_is_no_gap_and_nothing_twice(
    offered: list[tuple[int, int]],
) -> None:
    """With any order, overlap and repetition, the store has the first examples without gaps, and
    counts each once.
    """
    received, num_bytes = empty(), 0
    for first, size in offered:
        num_bytes += received.add("a", first, 10, segment(first, min(10, first + size)))
    held = received.count_held("a").num
    assert num_bytes == held * (4 + 8)
    if held:
        np.testing.assert_array_equal(received.join_examples(("a",)).images, IMAGES[:held])


@pytest.mark.parametrize("client", ["a", "../a", "..", "."])
def test_a_restart_finds_the_examples_again(tmp_path: Path, client: str) -> None:
    """All chunks before the first damaged one are loaded.

    No client name gives a path outside the folder.
    """
    folder = tmp_path / "job"
    received = empty(folder)
    for first, stop in [(0, 4), (4, 8), (8, 10)]:
        received.add(client, first, 10, segment(first, stop))

    assert empty(folder).count_all_held() == {client: Held(num=10, total=10)}
    assert [path.name for path in tmp_path.iterdir()] == ["job"]
    (torn,) = folder.glob("*/4.*")
    torn.write_bytes(torn.read_bytes()[:-5])
    again = empty(folder)
    assert again.count_held(client) == Held(num=4, total=10)
    np.testing.assert_array_equal(again.join_examples((client,)).labels, LABELS[:4])


def test_another_number_of_examples_is_another_client(tmp_path: Path) -> None:
    """The old examples are dropped, on disk too."""
    received = empty(tmp_path)
    received.add("a", 0, 10, segment(0, 4))
    received.add("a", 0, 6, segment(0, 2))
    assert received.count_held("a") == Held(num=2, total=6)
    assert empty(tmp_path).count_held("a") == Held(num=2, total=6)


@pytest.mark.parametrize(
    ("images", "labels", "first"),
    [
        (IMAGES[:2].astype(np.float32), LABELS[:2], 0),
        (IMAGES[:2, :, :, :1], LABELS[:2], 0),
        (IMAGES[:2], LABELS[:3], 0),
        (IMAGES[:2], LABELS[:2].astype(np.int32), 0),
        (IMAGES[:2], np.array([0, 3]), 0),
        (IMAGES[:2], np.array([0, -1]), 0),
        (IMAGES[:0], LABELS[:0], 0),
        (IMAGES[:2], LABELS[:2], 9),
    ],
)
def test_other_forms_are_refused(images: np.ndarray, labels: np.ndarray, first: int) -> None:
    """Another dtype or shape, invalid labels, no examples, or too many."""
    with pytest.raises(InvalidTensor):
        empty().add("a", first, 10, Examples(images=images, labels=labels))
