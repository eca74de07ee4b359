"""Near copies among sample images, such as consecutive frames or crops of one photograph.

What is fitted to an image also fits its near copies, so they cannot test it. A *shot* is a set of
images that are linked by a chain of near copies, and it counts as one example. The exception is a
shot with many of the samples. That is the view of a fixed camera, which its requests have too.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from itertools import islice
from pathlib import Path

import numpy as np

from drlctl.runtime.artifacts.examples import SPLITS, Examples
from drlctl.runtime.errors import InvalidImage
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.thumbnails import average_blocks
from drlctl.runtime.media.images import Frame, ImageFiles, ImageSpec, put_channels_first, read_image

MIN_SIDE = 64
"""Smaller inputs, such as digits, look alike without being copies. Only equal ones count."""
SIDE, MAX_SHIFT, NUM_BLOCKS = 32, 2, 7
"""Thumbnails have this side, are shifted by up to so many pixels, and compared in blocks."""
MIN_CORRELATION = 0.9
"""Crops that are shifted by a twentieth of a photograph reach it, and other photographs seldom."""
FIXED_VIEW_SHARE = 1 / 3
"""A shot with more of the samples is the view of a fixed camera."""


def number_shots(files: Sequence[Path | bytes]) -> np.ndarray:
    """The shot of each image, [N]. Shots are numbered in the order of their first images."""
    from scipy.sparse.csgraph import connected_components  # takes a second

    thumbnails = np.stack(map_in_threads(_read_thumbnail, files))
    centred = _embed_window(thumbnails, MAX_SHIFT, MAX_SHIFT)
    are_near = np.zeros((len(files), len(files)), bool)
    for top, left in np.ndindex(2 * MAX_SHIFT + 1, 2 * MAX_SHIFT + 1):
        are_near |= centred @ _embed_window(thumbnails, top, left).T > MIN_CORRELATION
    shots: np.ndarray = connected_components(are_near, directed=False)[1]
    return shots


def _read_thumbnail(file: Path | bytes) -> np.ndarray:
    """uint8 [3, SIDE, SIDE]. A damaged file resembles no other, and is reported by its reader."""
    try:
        image = read_image(file, "RGB", Frame(SIDE, SIDE, ImageSpec(fit="stretch")))
    except InvalidImage:
        return np.zeros((3, SIDE, SIDE), np.uint8)
    return put_channels_first(image)


def _embed_window(thumbnails: np.ndarray, top: int, left: int) -> np.ndarray:
    """A unit vector for a window of each thumbnail. Their products are correlations."""
    side = SIDE - 2 * MAX_SHIFT
    window = thumbnails[:, :, top : top + side, left : left + side]
    blocks = average_blocks(window, NUM_BLOCKS, NUM_BLOCKS)
    rows = (blocks - blocks.mean(axis=(2, 3), keepdims=True)).reshape(len(blocks), -1)
    vectors: np.ndarray = rows / np.maximum(np.linalg.norm(rows, axis=1, keepdims=True), 1.0)
    return vectors


def _identify_examples(splits: Mapping[str, Examples]) -> dict[str, list[Hashable]]:
    """A key for each example of each split. Those with the same key count as one example."""
    parts = splits.values()
    keys: list[Hashable] = [
        tuple(each.tobytes() for each in part.get_sent_inputs(index))
        for part in parts
        for index in range(len(part.labels))
    ]
    images = [part.images for part in parts if isinstance(part.images, ImageFiles)]
    if len(images) == len(parts) and min(images[0].shape[-2:]) >= MIN_SIDE:
        shots = number_shots([file for each in images for file in each.files])
        is_short = np.bincount(shots)[shots] <= FIXED_VIEW_SHARE * len(shots)
        for index in np.flatnonzero(is_short):
            keys[index] = shots[index]

    remaining = iter(keys)
    return {name: list(islice(remaining, len(part.labels))) for name, part in splits.items()}


def select_unmeasured(splits: Mapping[str, Examples]) -> Examples:
    """The examples of "train" that have no copy or near copy in the other splits, each once."""
    keys = _identify_examples(splits)
    of_train = keys.pop("train")
    taken = set().union(*keys.values())
    rows = {key: index for index, key in enumerate(of_train) if key not in taken}
    return splits["train"].select_rows(np.array(list(rows.values()), np.int64))


def describe_repetition(splits: Mapping[str, Examples]) -> list[str]:
    """A note if most of the measured examples repeat others; else nothing."""
    by_split = _identify_examples({name: splits[name] for name in SPLITS})
    keys = [key for of_split in by_split.values() for key in of_split]
    num_different = len(set(keys))
    if 2 * num_different >= len(keys):
        return []
    return [
        f"its agreements are rough, because {len(keys)} examples show only {num_different}"
        " different scenes"
    ]
