"""Preprocessing and the meaning of outputs come from options, from the maker, or are called
assumed.
"""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.runtime.errors import InvalidConfig, InvalidDataset, InvalidModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.predictions import (
    find_best_class,
    is_prediction,
    list_best_classes,
    read_class_probabilities,
)
from drlctl.runtime.models.added.description import describe
from tests.support.models.onnx_files import (
    COLOURS,
    EYE,
    PLAIN,
    add,
    arrays,
    assert_like_file,
    paint,
    predictions,
    write,
)

RED = np.zeros((1, 3, 16, 16), np.uint8)
RED[:, 0] = 255


def classifier(
    folder: Path, ending: str = "y = Identity(z)", w: np.ndarray = EYE, name: str = "y"
) -> Path:
    """A network whose logits `z` are the colours of its input times `w`."""
    return write(
        folder,
        f"(float[1,3,16,16] x) => (float[1,{w.shape[1]}] {name}) {{ {COLOURS}  z = MatMul(rgb, w)"
        f"  {ending} }}",
        w=w,
    )


def settings(engine: Engine) -> dict[str, tuple[str, str]]:
    """Option -> its printed value and origin."""
    return {
        setting.option: (setting.value, setting.origin) for setting in describe(engine.manifest)
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "seen"),
    [
        ({"mean": (0.5,)}, [0.5 / 0.229, -0.5 / 0.224, -0.5 / 0.225]),
        ({"std": (1.0,)}, [1 - 0.485, -0.456, -0.406]),
        ({"colours": "bgr"}, [-0.406 / 0.225, -0.456 / 0.224, (1 - 0.485) / 0.229]),
        (
            {"colours": "bgr", "scale": 1.0, "mean": (104.0, 117.0, 123.0), "std": (1.0,)},
            [-104, -117, 132],
        ),
    ],
    ids=["the mean alone", "the deviation alone", "blue first", "as in Caffe"],
)
def test_the_network_sees_the_values_of_the_settings(
    options: dict[str, Any], seen: list[float], tmp_path: Path
) -> None:
    """An option changes only its own setting. The others stay those of the preset."""
    engine = add(
        classifier(tmp_path), samples=paint(tmp_path, red="red"), preprocess="imagenet", **options
    )
    np.testing.assert_allclose(predictions(engine, [RED])[0][0], [seen], rtol=1e-5)
    for name in ("scale", "mean", "std", "colours"):
        assert engine.manifest.origins[name] == ("option" if name in options else "imagenet")


@pytest.mark.slow
def test_the_configuration_beside_a_file_is_used_after_the_options(tmp_path: Path) -> None:
    """It makes the model one for images, also without data."""
    (tmp_path / "preprocessor_config.json").write_text(
        json.dumps({"image_mean": [0.5] * 3, "image_std": [0.5] * 3, "size": 16})
    )
    (tmp_path / "config.json").write_text(
        json.dumps({"id2label": {"0": "red", "1": "green", "2": "blue"}})
    )
    engine = add(classifier(tmp_path), std=(0.25,))
    np.testing.assert_allclose(predictions(engine, [RED])[0][0], [[2, -2, -2]], rtol=1e-5)
    assert [settings(engine)[option] for option in ("--mean", "--std", "--classes")] == [
        ("0.5", "preprocessor_config.json"),
        ("0.25", "option"),
        ("red | green | blue", "config.json"),
    ]


@pytest.mark.slow
def test_a_configuration_of_another_network_is_not_believed(tmp_path: Path) -> None:
    """The file is served, with a warning."""
    (tmp_path / "config.json").write_text(
        json.dumps(
            {"architectures": ["ViTForImageClassification"], "id2label": {"0": "a", "1": "b"}}
        )
    )
    manifest = add(classifier(tmp_path)).manifest
    assert (manifest.prediction_type, manifest.classes) == ("class", ("0", "1", "2"))
    assert "what config.json says about the outputs is not used" in manifest.warnings[0]


@pytest.mark.parametrize(
    "options",
    [
        {"standardise": True},
        {"min_confidence": 0.9},
        {"padding": 0},
        {"resize": 8},
        {"resize": 32, "fit": "stretch"},
        {"prediction_type": "tensors", "scores": "logits"},
        {"prediction_type": "tensors", "classes": ("a", "b", "c")},
        {"dtype": "int64"},
    ],
    ids=str,
)
def test_an_option_without_effect_is_refused(options: dict[str, Any], tmp_path: Path) -> None:
    """The model is a classifier of images."""
    with pytest.raises(InvalidConfig, match="leave it out"):
        add(classifier(tmp_path), **PLAIN, **options)


@pytest.mark.slow
def test_the_makers_settings_follow_the_graph_and_the_options(tmp_path: Path) -> None:
    """A crop keeps its share in a smaller input, and each colour keeps its mean."""
    config = {
        "image_processor_type": "ConvNextImageProcessor",
        "size": 224,
        "image_mean": [0.1, 0.2, 0.3],
    }
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(config))
    found = settings(add(classifier(tmp_path), colours="bgr"))
    assert (found["--resize"], found["--mean"]) == (
        ("shorter side 18, before the crop", "assumed"),
        ("0.3,0.2,0.1", "preprocessor_config.json"),
    )


@pytest.mark.slow
def test_channels_can_be_last_where_the_file_does_not_say(tmp_path: Path) -> None:
    """Then --input does."""
    engine = add(
        write(tmp_path, "(float[N,H,W,C] x) => (float[N,H,W,C] y) { y = Neg(x) }"),
        shape=(1, 16, 16, 3),
        **PLAIN,
    )
    assert predictions(engine, [RED])[0][0][0, 0, 0].tolist() == [-1, 0, 0]


@pytest.mark.slow
def test_an_impossible_class_may_have_minus_infinity(tmp_path: Path) -> None:
    """Other values that are not finite are no prediction."""
    manifest = add(classifier(tmp_path), **PLAIN).manifest
    assert find_best_class(manifest, [np.float32([[0, -np.inf, 0]])]) == (0, 0.5)
    valid = [
        is_prediction(manifest, "fp32", 0, [np.float32([[0, value, 0]])])
        for value in (-np.inf, np.inf, np.nan)
    ]
    assert valid == [True, False, False]


@pytest.mark.slow
def test_the_best_classes_are_those_of_a_sorted_softmax(tmp_path: Path) -> None:
    manifest = add(classifier(tmp_path), **PLAIN).manifest
    for logits in itertools.product([-np.inf, -200, 0.5, 3], repeat=3):
        outputs = [np.float32([logits])]
        if not is_prediction(manifest, "fp32", 0, outputs):
            continue
        probabilities = read_class_probabilities(manifest, outputs)
        best = find_best_class(manifest, outputs)
        assert probabilities is not None
        assert best is not None

        found = list_best_classes(manifest, outputs, best[1], 5)
        assert found[0] == best
        assert [index for index, _ in found] == (-probabilities).argsort(kind="stable").tolist()
        assert [share for _, share in found] == pytest.approx(sorted(probabilities)[::-1])
        assert list_best_classes(manifest, outputs, best[1], 2) == found[:2]


def test_options_for_images_do_not_vanish_with_arrays(tmp_path: Path) -> None:
    """Arrays are the network's own inputs."""
    with pytest.raises(InvalidConfig, match="have no effect on"):
        add(classifier(tmp_path), samples=arrays(tmp_path, x=np.float32(RED)), mean=(0.5,))


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending",
    [
        "y = Identity(z)",
        "y = Softmax(z)",
        "p = Softmax(z)  y = Identity(p)",
        "y = LogSoftmax(z)",
        "e = Exp(z)  s = ReduceL1(e)  y = Div(e, s)",
    ],
)
def test_the_confidence_is_the_networks_own(ending: str, tmp_path: Path) -> None:
    """A softmax is neither removed nor applied twice."""
    file = classifier(tmp_path, ending, np.log(np.float32(8)) * EYE)
    engine = add(file, **PLAIN)
    assert find_best_class(engine.manifest, predictions(engine, [RED])[0]) == (
        0,
        pytest.approx(0.8),
    )
    assert_like_file(engine, file, np.float32(RED / 255))


@pytest.mark.slow
def test_several_labels_have_a_probability_each(tmp_path: Path) -> None:
    """A sigmoid with names of classes means labels. Logits of labels need the option."""
    for ending, options in (
        ("y = Sigmoid(z)", {}),
        ("y = Identity(z)", {"prediction_type": "labels"}),
    ):
        engine = add(
            classifier(tmp_path, ending, np.log(np.float32([[4, 9, 0.25]] * 3))),
            classes=("a", "b", "c"),
            **PLAIN,
            **options,
        )
        outputs = predictions(engine, [RED])[0]
        assert (engine.manifest.prediction_type, find_best_class(engine.manifest, outputs)) == (
            "labels",
            None,
        )
        assert read_class_probabilities(engine.manifest, outputs) == pytest.approx([0.8, 0.9, 0.2])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "name", "options"),
    [
        ("y = Sigmoid(z)", "y", PLAIN),
        ("embedding = Identity(z)", "embedding", PLAIN),
        ("y = Identity(z)", "y", {}),
    ],
    ids=["a sigmoid may give coordinates", "an embedding", "no image"],
)
def test_an_uncertain_output_stays_a_tensor(
    ending: str, name: str, options: dict[str, Any], tmp_path: Path
) -> None:
    """It has the shape of logits."""
    options = options or {"example": arrays(tmp_path, x=np.float32(RED))}
    manifest = add(classifier(tmp_path, ending, name=name), **options).manifest
    assert (manifest.prediction_type, manifest.classes, manifest.origins["prediction_type"]) == (
        "tensors",
        (),
        "not known",
    )


@pytest.mark.slow
def test_heads_are_exits_only_if_the_user_says_so(tmp_path: Path) -> None:
    """Labelled data need to know which head they are for."""
    body = (
        f"{COLOURS}  a = MatMul(rgb, w)  first = MatMul(a, w)  b = MatMul(a, v)  c = Abs(b)  second"
        " = MatMul(c, w)"
    )
    file = write(
        tmp_path,
        f"(float[1,3,16,16] x) => (float[1,3] first, float[1,3] second) {{ {body} }}",
        w=EYE,
        v=EYE[::-1],
    )
    images = paint(tmp_path, blue="blue", green="lime", red="red")
    plain = add(file, samples=images, **PLAIN)
    assert (len(plain.manifest.exit_ends), plain.manifest.prediction_type) == (1, "tensors")
    assert_like_file(plain, file, np.float32(RED))
    with pytest.raises(InvalidModel, match="name it with --output, or give --exits"):
        add(file, data=images, **PLAIN)

    assert add(file, data=images, output="second", **PLAIN).manifest.variants["fp32"].accuracy[
        "test"
    ] == (1.0,)
    early, last = (
        add(file, data=images, has_exits=True, **PLAIN).manifest.variants["fp32"].accuracy["test"]
    )
    assert early < last == 1


@pytest.mark.slow
def test_keypoints_are_no_classes(tmp_path: Path) -> None:
    """The outputs of a pose model have the shape of a detector's.

    Its metadata give the preprocessing all the same.
    """
    text = (
        f"(float[1,3,32,32] x) => (float[1,56,21] y) {{ {COLOURS}  small = MatMul(rgb, w)  y ="
        " Add(small, rows) }"
    )
    weights = {"w": np.zeros((3, 1), np.float32), "rows": np.full((1, 56, 21), 20, np.float32)}
    file = write(
        tmp_path, text, {"task": "pose", "names": "{0: 'person'}", "imgsz": "[32, 32]"}, **weights
    )
    assert (add(file).manifest.prediction_type, settings(add(file))["--fit"][1]) == (
        "tensors",
        "metadata of Ultralytics",
    )
    assert add(write(tmp_path, text, **weights), **PLAIN).manifest.prediction_type == "tensors"


@pytest.mark.slow
def test_a_detector_needs_a_name_for_each_class(tmp_path: Path) -> None:
    """A list without the background would shift every name."""
    body = f"{COLOURS}  z = Unsqueeze(rgb, first)  scores = Softmax(z)  boxes = MatMul(z, w)"
    signature = "(float[1,3,16,16] x) => (float[1,1,3] scores, float[1,1,4] boxes)"
    file = write(tmp_path, f"{signature} {{ {body} }}", first=[0], w=np.ones((3, 4), np.float32))
    with pytest.raises(InvalidModel, match=r"has 3 classes .* got names of 2"):
        add(file, classes=("cat", "dog"), **PLAIN)
    found = settings(add(file, classes=("background", "cat", "dog"), **PLAIN))
    assert (found["--boxes"], found["--fit"]) == (
        ("ssd", "assumed"),
        ("stretch: the whole image", "assumed"),
    )


@pytest.mark.slow
def test_numbered_folders_are_the_outputs_with_these_numbers(tmp_path: Path) -> None:
    """As text, 10 would come before 2."""
    levels = np.arange(12, dtype=np.float32) * 20 / 255
    text = f"(float[1,3,16,16] x) => (float[1,12] y) {{ {COLOURS}  y = Gemm(rgb, w, bias) }}"
    file = write(tmp_path, text, w=2 * EYE[:, :1] * levels, bias=-(levels**2))
    manifest = add(
        file,
        data=paint(tmp_path, **{str(number): (20 * number, 0, 0) for number in range(12)}),
        **PLAIN,
    ).manifest
    assert (manifest.variants["fp32"].accuracy["test"], manifest.warnings) == ((1.0,), ())


@pytest.mark.slow
def test_a_name_of_two_outputs_is_refused_as_a_folder(tmp_path: Path) -> None:
    """ImageNet has two cranes. Without such a folder, they do no harm."""
    images = paint(tmp_path, crane="blue", frog="lime")
    with pytest.raises(InvalidDataset, match="several outputs of the network are called 'crane'"):
        add(classifier(tmp_path), data=images, classes=("crane", "frog", "crane"), **PLAIN)
    assert (
        add(
            classifier(tmp_path), samples=images, classes=("crane", "frog", "crane"), **PLAIN
        ).manifest.prediction_type
        == "class"
    )


@pytest.mark.slow
def test_accuracy_near_chance_is_a_warning(tmp_path: Path) -> None:
    """It names the likely causes.

    Here, another order of the classes would explain every prediction.
    """
    images = paint(tmp_path, blue="blue", green="lime", red="red")
    (warning,) = add(
        classifier(tmp_path, w=np.roll(EYE[::-1], 1, axis=1)), data=images, **PLAIN
    ).manifest.warnings
    assert all(
        part in warning
        for part in (
            "0.0% is near chance",
            "--classes): another one would give 100%",
            "--mean",
            "--bgr",
        )
    )
    assert add(classifier(tmp_path), data=images, colours="bgr", **PLAIN).manifest.warnings == ()


def test_logits_that_look_like_probabilities_are_a_warning(tmp_path: Path) -> None:
    """The graph does not show how they came to lie in 0..1."""
    file = classifier(tmp_path, w=np.linspace(0.1, 0.3, 60, dtype=np.float32).reshape(3, 20))
    (warning,) = add(file, samples=paint(tmp_path, red="red"), **PLAIN).manifest.warnings
    assert "--scores probabilities" in warning
