"""Files that notebooks, file managers and archivers leave in folders of data are no data."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from drlctl.experiments.studies.video.frames import encode_frames
from drlctl.runtime.media.images import ImageSpec, find_all_images
from drlctl.runtime.models.datasets.folder import list_images
from drlctl.runtime.models.datasets.sample import examples_of, map_folders_to_outputs
from drlctl.runtime.models.datasets.sounds import find_sounds
from drlctl.runtime.models.spec.fingerprints import hash_data
from drlctl.runtime.models.spec.zoo import ModelSpec
from drlctl.runtime.training.data.labelled import map_job_labels
from drlctl.runtime.transport.codecs.raw import make_tensor_spec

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
    "pets/train/cat/@eaDir/0.png/SYNOPHOTO_THUMB_M",
    "pets/train/#recycle/0",
    "pets/train/@Recycle/0",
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


def test_links_are_followed_unless_they_lead_back_or_nowhere(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write(tmp_path / "elsewhere/0")
    write(tmp_path / "pets/dog/0")
    (tmp_path / "pets/cat").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "elsewhere/back").symlink_to(tmp_path / "pets")
    (tmp_path / "pets/dog/up").symlink_to(tmp_path)
    (tmp_path / "pets/dog/gone.png").symlink_to(tmp_path / "nothing")
    pets = tmp_path / "pets"
    assert find_all_images(pets) == [pets / "cat/0.png", pets / "dog/0.png"]
    assert list_images(pets)[0] == ("cat", "dog")
    assert "gone.png" in caplog.text


def test_folders_find_their_classes_with_accents_and_subfolders(tmp_path: Path) -> None:
    for name in ("rose\u0301/0", "red/2025/0", "red/2026/0"):
        write(tmp_path / name)
    folders, _ = list_images(tmp_path)
    assert folders == ("red/2025", "red/2026", "ros\u00e9")
    for outputs in (["ros\u00e9", "red"], ["rose\u0301", "red"]):
        assert map_folders_to_outputs(folders, outputs) == [1, 1, 0]
        assert map_job_labels(folders, outputs, "").tolist() == [1, 1, 0]


def test_damaged_samples_and_other_formats_are_skipped_by_name(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for index in range(30):
        Image.effect_noise((64, 64), 50).save(tmp_path / f"{index}.jpg")
    (tmp_path / "3.jpg").write_bytes(b"")
    (tmp_path / "7.jpg").write_bytes((tmp_path / "7.jpg").read_bytes()[:900])
    (tmp_path / "phone.HEIC").touch()
    (tmp_path / ".DS_Store").touch()
    spec = ModelSpec(
        name="net",
        factory="",
        input=make_tensor_spec(np.zeros((1, 3, 8, 8), np.uint8)),
        variants=("fp32",),
        dataset=str(tmp_path),
        labels="network",
        images=ImageSpec(),
    )
    _, parts = examples_of(spec)
    assert sum(len(part.labels) for part in parts.values()) == 28
    assert "/3.jpg" in caplog.text
    assert "/7.jpg" in caplog.text
    assert "1 file(s)" in caplog.text
    assert "phone.HEIC" in caplog.text
