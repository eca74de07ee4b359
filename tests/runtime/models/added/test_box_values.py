"""A layout of boxes is checked by its values, and the exports of Ultralytics get theirs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.runtime.artifacts.reading import Reading
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.inference.boxes import find_objects
from drlctl.runtime.models.added.box_values import check_values
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.support.models.onnx_files import write

SIDE = 128
RNG = np.random.default_rng(0)
CENTRES, SIZES = RNG.uniform(20, 108, (50, 2)), RNG.uniform(4, 40, (50, 2))
CENTRED = np.hstack([CENTRES, SIZES])
CORNERS = np.hstack([CENTRES - SIZES / 2, CENTRES + SIZES / 2])
SCORES = np.linspace(0.9, 0.3, 50)[:, None]
CLASSES = np.arange(50)[:, None] % 2
PROBABILITIES = np.where(CLASSES == [0, 1], SCORES, 0.01)
OBJECTS = np.hstack([CORNERS, CLASSES, SCORES])

ULTRALYTICS = {"task": "detect", "imgsz": f"[{SIDE}, {SIDE}]", "names": "{0: 'parcel', 1: 'cat'}"}
THREE_CLASSES = {"names": "{0: 'parcel', 1: 'cat', 2: 'dog'}"}
RT_DETR = ULTRALYTICS | {"description": "Ultralytics rt-detr-l model"}


def add(folder: Path, columns: list[np.ndarray], metadata: dict[str, str], **settings: Any) -> Any:
    """The specification of a file that returns these columns, and its output."""
    table = np.float32(np.hstack(columns))[None]
    body = "a = ReduceMean<keepdims=0>(x)  b = Sub(a, a)  y = Add(table, b)"
    text = f"(float[1,3,{SIDE},{SIDE}] x) => (float{list(table.shape)} y) {{ {body} }}"
    file = write(folder, text, metadata, table=table)
    options = ModelOptions(variants=("fp32",), settings=Settings(**settings))
    return add_spec(str(file), options), table


@pytest.mark.parametrize(
    ("columns", "metadata", "settings"),
    [
        ([CENTRED / SIDE, PROBABILITIES], RT_DETR, {}),
        ([CENTRED / SIDE, PROBABILITIES, 0 * SCORES], RT_DETR | THREE_CLASSES, {}),
        ([CENTRED / SIDE, SCORES, CLASSES], ULTRALYTICS | {"head": "RTDETRDecoder"}, {}),
        ([CENTRED / SIDE, SCORES, CLASSES], RT_DETR | THREE_CLASSES, {}),
        ([CENTRED / SIDE, PROBABILITIES], {}, {"boxes": "rt-detr"}),
        ([CORNERS, SCORES, CLASSES], ULTRALYTICS | {"end2end": "True"}, {}),
        ([CORNERS, SCORES, CLASSES], ULTRALYTICS, {}),
    ],
    ids=["RT-DETR", "3 classes", "top-k", "top-k of 3", "bare", "end-to-end", "unmarked"],
)
def test_the_exports_of_ultralytics(
    columns: list[np.ndarray], metadata: dict[str, str], settings: dict[str, str], tmp_path: Path
) -> None:
    spec, table = add(tmp_path, columns, metadata, **settings)
    found = find_objects([table], spec.reading, (SIDE, SIDE))
    np.testing.assert_allclose(found, OBJECTS, atol=1e-4)
    assert spec.reading.max_overlap == 1
    assert spec.classes[:2] == (("parcel", "cat") if metadata else ())
    assert spec.images.fit == ("letterbox" if spec.reading.boxes == "rows" else "stretch")
    assert (spec.images.scale, max(spec.images.mean), max(spec.images.std)) == (1 / 255, 0, 1)


@pytest.mark.parametrize(
    ("layout", "columns", "message"),
    [
        ("yolov8-rows", [CENTRED / SIDE, PROBABILITIES], "corner.*--boxes ultralytics-rt-detr"),
        ("rows", [CORNERS[:1] / SIDE, SCORES[:1], CLASSES[:1]], "shrink into the corner"),
        ("yolov5", [CENTRES / SIDE, np.log(SIZES), SCORES, SCORES], "shrink into the corner"),
        ("ultralytics-rt-detr", [CENTRED, PROBABILITIES], "far outside.*--boxes yolov8-rows"),
        ("rows", [CENTRED, SCORES, CLASSES], "negative sizes"),
        ("rows", [CORNERS, CLASSES, SCORES], "no whole numbers"),
        ("yolov8-rows", [CORNERS, SCORES, CLASSES], "two corners.*--boxes rows"),
    ],
)
def test_values_of_another_layout_are_refused(
    layout: str, columns: list[np.ndarray], message: str, tmp_path: Path
) -> None:
    with pytest.raises(InvalidModel, match=message):
        add(tmp_path, columns, {}, boxes=layout)


def test_pixels_are_not_read_as_shares() -> None:
    with pytest.raises(InvalidModel, match="far outside"):
        check_values([PROBABILITIES, CORNERS], Reading(outputs=(0, 1), boxes="ssd"), (SIDE, SIDE))


def test_wrong_metadata_leave_the_outputs_raw(tmp_path: Path) -> None:
    spec, _ = add(tmp_path, [CORNERS / SIDE, SCORES, CLASSES], ULTRALYTICS | {"end2end": "True"})
    assert spec.prediction_type == "tensors"
    assert "shrink into the corner" in spec.warnings[0]


def test_an_empty_list_and_a_small_object_in_the_corner_are_valid(tmp_path: Path) -> None:
    for rows in (np.zeros((9, 6)), np.array([[0, 0, 5, 4, 0.9, 1]])):
        assert add(tmp_path, [rows], ULTRALYTICS)[0].reading.boxes == "rows"
