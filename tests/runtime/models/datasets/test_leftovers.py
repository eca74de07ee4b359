"""Files that notebooks, file managers and archivers leave in folders of data are no data."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from PIL import Image

from drlctl.experiments.studies.video.frames import encode_frames
from drlctl.runtime.media.images import find_all_images
from drlctl.runtime.models.datasets.folder import list_images
from drlctl.runtime.models.datasets.sounds import find_sounds
from drlctl.runtime.models.spec.fingerprints import hash_data

READERS: dict[str, Callable[[Path], object]] = {
    "classes of images": list_images,
    "classes of sounds": lambda folder: list_images(folder, find_sounds),
    "all images": find_all_images,
    "all sounds": partial(find_sounds, pattern="**/*"),
    "frames": lambda folder: len(encode_frames(str(folder / "pets/train/cat"), 1000).popitem()[1]),
    "hash": hash_data,
}
LEFTOVERS = (
    "pets/train/cat/._0",
    "pets/train/.ipynb_checkpoints/0",
    "pets/train/cat/.thumbnails/0",
    "__MACOSX/train/cat/0",
    "__MACOSX/test/cat/0",
)


def write(stem: Path) -> None:
    stem.parent.mkdir(parents=True, exist_ok=True)
    Image.new("L", (32, 32)).save(f"{stem}.png")
    Path(f"{stem}.wav").touch()


@pytest.mark.parametrize("reader", READERS)
def test_leftovers_change_nothing(reader: str, tmp_path: Path) -> None:
    folder = tmp_path / ".data"  # the folder that the user names may be hidden
    for name in ("test/cat/0", "train/dog/0", *(f"train/cat/{index}" for index in range(20))):
        write(folder / "pets" / name)
    before = READERS[reader](folder)
    assert before
    for name in LEFTOVERS:
        write(folder / name)
    assert READERS[reader](folder) == before
