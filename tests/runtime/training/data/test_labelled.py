"""A client's own examples, numbered by the job's classes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from PIL import Image
from scipy.io import wavfile
from torch.utils.data import Subset

from drlctl.runtime.errors import InvalidDataset, NotAllowed
from drlctl.runtime.messages import DataSpec, FitJob, ModelFacts, TensorSpec
from drlctl.runtime.training.access import TrainingAccess, make_access
from drlctl.runtime.training.data.allowed import AllowedDataset
from drlctl.runtime.training.data.labelled import describe_left_out, map_job_labels, read_labelled

CLASSES = ("cat", "dog", "fox")
SHADE = {"cat": 10, "dog": 120, "fox": 240, "owl": 0}
IMAGES = ModelFacts(
    version="",
    input=TensorSpec(shape=(1, 3, 4, 4), dtype="uint8"),
    images={"fit": "stretch"},
    scales_pixels=True,
)
VECTORS = ModelFacts(version="", input=TensorSpec(shape=(1, 2), dtype="float32"))


def own(source: object) -> DataSpec:
    return DataSpec(source=str(source), partition="own", classes=CLASSES)


def paint(folder: Path, classes: tuple[str, ...], count: int) -> Path:
    for name in classes:
        (folder / name).mkdir(parents=True, exist_ok=True)
        for index in range(count):
            Image.new("RGB", (5 + index, 9), (SHADE[name], index, 0)).save(
                folder / name / f"{index}.png"
            )
    return folder


class Pets:
    """As torchvision's ImageFolder without a transform."""

    classes = ("fox", "dog")

    def __len__(self) -> int:
        return 20

    def __getitem__(self, index: int) -> tuple[Image.Image, int]:
        return Image.new("L", (7, 7), SHADE[self.classes[index % 2]]), index % 2


@pytest.mark.parametrize("classes", [("dog",), ("dog", "fox"), CLASSES])
def test_a_class_has_the_number_of_the_job_and_every_image_is_used(
    tmp_path: Path, classes: tuple[str, ...]
) -> None:
    train, held_back = read_labelled(own(paint(tmp_path, classes, 20)), IMAGES)
    assert 0 < len(held_back.labels) == 20 * len(classes) - len(train.labels) < len(train.labels)
    for part in (train, held_back):
        assert part.array[:, 0, 0, 0, 0].tolist() == [
            SHADE[CLASSES[label]] for label in part.labels
        ]


def test_an_image_stays_held_back_when_others_are_added(tmp_path: Path) -> None:
    before, after = (
        read_labelled(own(paint(tmp_path, CLASSES, count)), IMAGES).held_back for count in (10, 20)
    )
    assert {row.tobytes() for row in before.array} < {row.tobytes() for row in after.array}


@pytest.mark.parametrize(
    "names",
    [
        "train val test",
        "train valid val",
        "Training Validation Testing",
        "all/train all/valid all/test",
    ],
)
def test_given_parts_are_kept(tmp_path: Path, names: str) -> None:
    for part, count in zip(names.split(), (3, 1, 1), strict=True):
        paint(tmp_path / part, ("dog",), count)
    assert [len(part.labels) for part in read_labelled(own(tmp_path), IMAGES)] == [3, 2]
    assert not describe_left_out(own(tmp_path), IMAGES)


def test_each_file_is_used_or_counted_with_a_reason(tmp_path: Path) -> None:
    data = tmp_path / "data"
    paint(data / "train", ("dog",), 4)
    paint(data / "holdout", ("dog", "cat"), 3)
    (data / "train/fox").symlink_to(paint(tmp_path, ("fox",), 5) / "fox")
    (data / "train/cat").mkdir()
    for name in ("cat/secret.heic", "fox/secret.heic", "dog/._secret.png", "secret.png"):
        (data / "train" / name).touch()

    assert sum(len(part.labels) for part in read_labelled(own(data), IMAGES)) == 9
    folders, files = describe_left_out(own(data), IMAGES)
    assert (folders[:6], folders.split(": ")[1]) == ("7 file", "holdout, train/cat")
    assert (files[:6], files.split(": ")[1]) == ("3 file", "*.png, *.heic")


def choose_pets() -> Any:
    pets: Any = Pets()
    return Subset(pets, range(10))


def test_a_subset_has_the_classes_of_its_dataset() -> None:
    spec = msgspec.structs.replace(
        own(""), source=AllowedDataset(f"dataset:{__name__}:choose_pets")
    )
    train, _ = read_labelled(spec, IMAGES)
    assert train.array[:, 0, 0, 0, 0].tolist() == [SHADE[CLASSES[label]] for label in train.labels]


def test_sounds_get_the_length_of_the_input(tmp_path: Path) -> None:
    (tmp_path / "train/fox").mkdir(parents=True)
    wavfile.write(tmp_path / "train/fox/a.wav", 8000, np.full(1, 16384, np.int16))
    facts = msgspec.structs.replace(VECTORS, sampling_rate_hz=8000)
    train, _ = read_labelled(msgspec.structs.replace(own(tmp_path), held_back=1e-9), facts)
    assert (train.array.tolist(), train.labels.tolist()) == ([[[0.5, 0.0]]], [2])


def test_arrays_are_numbered_by_the_names_of_their_classes(tmp_path: Path) -> None:
    inputs = np.arange(40, dtype=np.float32).reshape(20, 2)
    np.savez(
        tmp_path / "a.npz", x=inputs, labels=np.arange(20) // 10, classes=np.array(["fox", "cat"])
    )
    train, _ = read_labelled(own(tmp_path / "a.npz"), VECTORS)
    assert train.labels.tolist() == [2 if value < 20 else 0 for value in train.array[:, 0, 0]]


def test_what_does_not_fit_is_refused(tmp_path: Path) -> None:
    labels = np.zeros(9, int)
    np.savez(tmp_path / "wide.npz", x=np.arange(27, dtype=np.float32).reshape(9, 3), labels=labels)
    np.savez(tmp_path / "label.npz", x=np.zeros((9, 2), np.float32), labels=labels + 3)
    for source, facts, message in (
        (paint(tmp_path / "owls", ("dog", "owl"), 5), IMAGES, "classes that the job lacks: 'owl'"),
        (tmp_path / "owls/dog", IMAGES, "each in the subfolder of its class"),
        (paint(tmp_path / "dogs", ("dog",), 5), VECTORS, "and no images"),
        (tmp_path / "wide.npz", VECTORS, r"float32\[2\], and .* has float32\[3\]"),
        (tmp_path / "label.npz", VECTORS, "has the label 3, expected 0..2"),
    ):
        with pytest.raises(InvalidDataset, match=message):
            read_labelled(own(source), facts)


def test_a_number_is_an_index_only_if_no_class_is_called_by_one() -> None:
    assert map_job_labels(["2", "cat"], CLASSES, "here").tolist() == [2, 0]
    with pytest.raises(InvalidDataset, match="lacks: '1'"):
        map_job_labels(["1"], ("3", "7"), "here")


def test_only_the_operator_can_name_a_dataset() -> None:
    """Not a job, and not a scenario whose nodes allow what it needs."""
    code = f"dataset:{__name__}:Pets"
    job = FitJob(model="m", data=own("pets"))
    train, _ = read_labelled(TrainingAccess(data={"pets": code}).resolve(job).data, IMAGES)
    assert train.array[:, 0, 0, 0, 0].tolist() == [SHADE[CLASSES[label]] for label in train.labels]
    hostile = FitJob(model="m", data=own(code))
    with pytest.raises(NotAllowed, match="no data set named"):
        make_access([hostile]).resolve(hostile)
    with pytest.raises(InvalidDataset, match="no data set"):
        read_labelled(hostile.data, IMAGES)


def test_the_labels_of_a_table_are_matched_by_name(tmp_path: Path) -> None:
    rows = "".join(f"{value},0,{'fox' if value < 10 else 'cat'}\n" for value in range(20))
    (tmp_path / "a.csv").write_text(f"x,y,label\n{rows}")
    train, _ = read_labelled(own(tmp_path / "a.csv"), VECTORS)
    assert train.labels.tolist() == [2 if value < 10 else 0 for value in train.array[:, 0, 0]]
