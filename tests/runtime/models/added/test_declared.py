"""What a file declares counts: names of classes, the range of a mean, and a single sigmoid."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from torch import nn

from drlctl.frontends.inference_protocol import InferenceRequest, encode_outputs
from drlctl.runtime.artifacts.reading import CLASS
from drlctl.runtime.errors import InvalidConfig, InvalidDataset, InvalidModel
from drlctl.runtime.inference.predictions import find_best_class
from drlctl.runtime.models.added.published import read_published_settings
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.training.model import _check_trainable
from tests.support.models.onnx_files import (
    COLOURS,
    EYE,
    PLAIN,
    add,
    arrays,
    paint,
    predictions,
    write,
)

RED, _, BLUE = np.tile(255 * np.eye(3, dtype=np.uint8).reshape(3, 1, 3, 1, 1), (16, 16))
NAMES = "{0: 'red', 1: 'green', 2: 'blue'}"


def write_colours(folder: Path, **metadata: str) -> Path:
    return write(
        folder,
        f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, w) }}",
        metadata,
        w=EYE,
    )


def write_redness(folder: Path, last: str) -> Path:
    """The logit is 0.3 for red, which is below the threshold of a probability, and -2 for blue."""
    text = (
        f"(float[N,3,16,16] x) => (float[N,1] y) {{ {COLOURS}  z = MatMul(rgb, w)  y = {last}(z) }}"
    )
    return write(folder, text, w=np.array([[0.3], [0], [-2]], np.float32))


@pytest.mark.parametrize(
    "metadata",
    [
        {"names": "{1: 'blue', 0: 'red'}"},
        {"id2label": '{"0": "red", "1": "blue"}'},
        {"class_indices": '{"blue": 1, "red": 0}'},
        {"class_names": '["red", "blue"]'},
        {"Labels": "red, blue"},
        {"classes": "2", "labels": "red\nblue\n"},
    ],
)
def test_names_are_read_in_their_usual_forms(metadata: dict[str, str]) -> None:
    [source] = read_published_settings(None, metadata)
    assert source.settings.classes == ("red", "blue")


@pytest.mark.parametrize(
    "text", ["", "80", "[" * 500, "{0: []}", "{'a': 0, 'b': []}", "__import__('os')"]
)
def test_names_that_cannot_be_read_are_a_warning(
    text: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert read_published_settings(None, {"names": text}) == []
    assert "--classes" in caplog.text


@pytest.mark.slow
def test_names_in_the_metadata_beat_the_order_of_folders(tmp_path: Path) -> None:
    manifest = add(
        write_colours(tmp_path, names=NAMES),
        data=paint(tmp_path, blue="blue", green="lime", red="red"),
        **PLAIN,
    ).manifest
    assert manifest.classes == ("red", "green", "blue")
    assert manifest.variants["fp32"].accuracy["test"] == (1,)


def test_data_with_other_names_than_the_files_are_refused(tmp_path: Path) -> None:
    file = write_colours(tmp_path, names=NAMES)
    with pytest.raises(InvalidDataset, match="--classes"):
        add(file, data=paint(tmp_path, blau="blue", gruen="lime", rot="red"), **PLAIN)
    with pytest.raises(InvalidDataset, match="differ from the network's own"):
        add(
            file,
            data=arrays(
                tmp_path, x=RED.astype(np.float32), labels=[2], classes=["blue", "green", "red"]
            ),
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "seen"),
    [
        ({"mean": (120.0,), "std": (60.0,)}, [2.25, -2, -2]),
        ({"mean": (120.0,), "std": (1.0,)}, [135, -120, -120]),
        ({"mean": (0.0,), "std": (255.0,)}, [1, 0, 0]),
    ],
)
def test_numbers_for_levels_of_0_to_255_are_understood(
    options: dict[str, Any], seen: list[float], tmp_path: Path
) -> None:
    np.testing.assert_allclose(
        predictions(add(write_colours(tmp_path), colours="rgb", **options), [RED])[0][0],
        [seen],
        rtol=1e-5,
    )


@pytest.mark.parametrize(
    "options",
    [
        {"mean": (120.0,), "std": (1.0,), "scale": 1 / 255},
        {"mean": (120.0,), "std": (0.2,)},
        {"mean": (0.5,), "std": (60.0,)},
        {"mean": (0.5,), "std": (1.0,), "scale": 1.0},
    ],
)
def test_numbers_for_different_ranges_are_refused(options: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises(InvalidConfig, match="do not fit values of 0 to"):
        add(write_colours(tmp_path), colours="rgb", **options)


@pytest.mark.slow
@pytest.mark.parametrize("last", ["Sigmoid", "Identity"])
def test_a_single_score_decides_between_two_classes(last: str, tmp_path: Path) -> None:
    file = write_redness(tmp_path, last)
    engine = add(file, data=paint(tmp_path, blue="blue", red="red"), **PLAIN)
    manifest = engine.manifest
    assert (manifest.variants["fp32"].accuracy["test"], manifest.warnings) == ((1,), ())
    [red], [blue] = (predictions(engine, [image])[0] for image in (RED, BLUE))
    assert red.shape == (1, 1)
    assert find_best_class(manifest, [red]) == pytest.approx((1, 0.574443))
    assert find_best_class(manifest, [blue]) == pytest.approx((0, 0.880797))
    batch = np.concatenate([red, blue])
    assert find_best_class(manifest, [batch]) is None, (
        "two predictions are not the scores of two classes"
    )

    asked = msgspec.convert(
        {
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [2, 3, 16, 16]}],
            "outputs": [{"name": "y", "parameters": {"classification": 1}}],
        },
        InferenceRequest,
    )
    [output] = encode_outputs({"y": batch}, asked, manifest).described
    assert [text.partition(":")[2] for text in output["data"]] == ["1:red", "0:blue"]


@pytest.mark.slow
def test_a_single_sigmoid_with_exchanged_classes_has_no_accuracy(tmp_path: Path) -> None:
    manifest = add(
        write_redness(tmp_path, "Sigmoid"), data=paint(tmp_path, a="red", b="blue"), **PLAIN
    ).manifest
    assert manifest.variants["fp32"].accuracy["test"] == (0,)
    assert "another one would give 100%" in manifest.warnings[0]


@pytest.mark.parametrize(
    ("last", "prediction_type"), [("Sigmoid", "class"), ("Identity", "tensors")]
)
def test_without_labels_only_a_sigmoid_makes_one_number_a_class(
    last: str, prediction_type: str, tmp_path: Path
) -> None:
    assert (
        add(
            write_redness(tmp_path, last), samples=paint(tmp_path, red="red"), **PLAIN
        ).manifest.prediction_type
        == prediction_type
    )


def make_yes_or_no() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 1), nn.Sigmoid(), nn.Flatten(0))


@pytest.mark.slow
def test_the_sigmoid_of_a_module_is_found_and_jobs_refuse_it() -> None:
    spec = add_spec(f"{__name__}:make_yes_or_no", ModelOptions(shape=(1, 3)))
    assert (spec.prediction_type, spec.reading.is_binary, spec.reading.scores) == (
        CLASS,
        True,
        "probabilities",
    )
    with pytest.raises(InvalidModel, match="two outputs"):
        _check_trainable(spec, CLASS)
