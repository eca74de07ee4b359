"""Tests of the evidence for lossy choices, with poor samples and with variants that are broken on
purpose.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from onnx import numpy_helper

from drlctl.agents.device.device_policy import RunningPolicy
from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.commands.model_text import print_added
from drlctl.envs.cost import action_set
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.losses import find_techniques, name_choice
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models import registry
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.quantise import layer_choice
from drlctl.runtime.models.quantise.graph_variants import VARIANTS
from drlctl.workflows.modelling.building import report
from tests.support.models.evidence import (
    BLUE,
    BOTH_VARIANTS,
    RED,
    TRUNK,
    TRUNK_WEIGHTS,
    add_with_images,
    draw_noise,
)
from tests.support.models.onnx_files import EYE, add, arrays, predictions, write
from tests.support.policies.bundles import pretrained_bundle

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("_small_layers_gain_time")]

DEGRADE = 'lossy.under_pressure=["all"]'


def add_classifier(folder: Path, images: Sequence[np.ndarray]) -> Engine:
    body = (
        f"{TRUNK}  pooled = GlobalAveragePool(maps)  features = Flatten(pooled)  y = Gemm(features,"
        " head, bias)"
    )
    weights = {"head": np.diag(np.float32([40, 40, 0])), "bias": np.float32([0, 0, 4])}
    file = write(
        folder, f"(float[1,3,16,16] x) => (float[1,3] y) {{ {body} }}", **TRUNK_WEIGHTS, **weights
    )
    return add_with_images(file, images, classes=("red", "blue", "dark"))


def add_detector(
    folder: Path, images: Sequence[np.ndarray], centre: float = 8, **options: Any
) -> Engine:
    """It has YOLOv8's output, with a box for each quarter.

    One convolution computes both positions and confidences of red lamps.
    """
    head = np.zeros((5, 3, 8, 8), np.float32)
    head[4, 0] = 0.6 / 64
    body = f"{TRUNK}  cells = Conv<strides = [8, 8]>(maps, head, bias)  y = Reshape(cells, flat)"
    weights = {
        "head": head,
        "bias": np.float32([centre, centre, centre / 2, centre / 2, 0]),
        "flat": np.int64([1, 5, 4]),
    }
    file = write(
        folder, f"(float[1,3,16,16] x) => (float[1,5,4] y) {{ {body} }}", **TRUNK_WEIGHTS, **weights
    )
    return add_with_images(file, images, **options)


@pytest.fixture
def _blind_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept images on which the model sees nothing, as the worst case of a poor sample."""
    monkeypatch.setattr("drlctl.runtime.models.building.builder.check_not_blind", lambda *_: None)


@pytest.fixture
def break_int8(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Makes `int8` the exact graph with another value at an index of one weight."""

    def start(name: str, index: int | tuple[int, int], value: float) -> None:
        def convert(graph: StagedGraph, _calibration: object) -> StagedGraph:
            model = deepcopy(graph.model)
            (tensor,) = (each for each in model.graph.initializer if each.name == name)
            values = numpy_helper.to_array(tensor).copy()
            values[index] = value
            tensor.CopyFrom(numpy_helper.from_array(values, name))
            return graph.replace_model(model, {})

        monkeypatch.setitem(VARIANTS, "int8", convert)

    return start


def find_model(folder: Path) -> Path:
    return next(folder.rglob("manifest.json")).parent


def list_choices(folder: Path, *settings: str) -> set[str]:
    """The lossy choices that a device may use, for the model that was added in this folder."""
    manifest = Engine(find_model(folder)).manifest
    scenario = load_scenario("local", settings=settings)
    with pytest.MonkeyPatch.context() as patch:
        # A selection would depend on the measured times.
        patch.setattr(action_set, "MAX_DECISIONS", sys.maxsize)
        policy = RunningPolicy(ModelPolicy(pretrained_bundle(find_model(folder), scenario)))

    policy.keep_to(manifest, scenario.allowance)
    return {
        name_choice(find_techniques(manifest, each))
        for each in policy.fallback.cost_model.decisions
    } - {""}


def test_a_small_sample_is_evidence_and_the_printed_line_allows_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    engine = add_classifier(
        tmp_path, [draw_noise(seed, lamp) for seed in range(10) for lamp in (RED, BLUE, None)]
    )
    evidence = engine.manifest.evidence["int8"]
    assert (evidence.num_changed, evidence.num_examples) == (0, 25), (
        "the calibration has seen a sixth"
    )
    assert evidence.saved_traffic == 0, "only a codec saves traffic"
    print_added(report(find_model(tmp_path)), wide=True)
    assert "--degrade" in capsys.readouterr().out
    assert list_choices(tmp_path, DEGRADE)
    assert not list_choices(tmp_path)


def test_only_measured_choices_are_offered(tmp_path: Path) -> None:
    manifest = add_classifier(
        tmp_path, [draw_noise(seed, lamp) for seed in range(10) for lamp in (RED, BLUE, None)]
    ).manifest
    codecs = 'codecs=["webp75", "webp30/2", "fp16"]'
    for setting in (DEGRADE, 'lossy.always=["all"]'):
        offered = list_choices(tmp_path, setting, codecs)
        assert {"int8", "webp75", "fp16-codec", "int8, webp75"} <= offered <= set(manifest.evidence)
    assert not {"webp30/2", "int8, fp16-codec"} & set(manifest.evidence)


def test_a_copied_folder_still_says_that_it_had_no_labels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = add_classifier(
        tmp_path, [draw_noise(seed, lamp) for seed in range(10) for lamp in (RED, BLUE, None)]
    )
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "other host"))
    assert not registry.is_unlabelled(engine.manifest.model)
    registry.add_folder(find_model(tmp_path))
    assert registry.is_unlabelled(engine.manifest.model)
    assert not any(variant.accuracy for variant in report(find_model(tmp_path)).variants.values())


def test_the_usual_class_does_not_hide_a_blind_variant(
    tmp_path: Path, break_int8: Callable[..., None]
) -> None:
    break_int8("head", 1, 0)
    images = [
        draw_noise(seed, lamp) for lamp, count in ((None, 80), (BLUE, 16)) for seed in range(count)
    ]
    evidence = add_classifier(tmp_path, images).manifest.evidence
    assert "agrees with the full model on only 0%" in evidence["int8"].flaw
    assert not evidence["fp16-codec"].flaw, "its few examples are those that count"
    assert not any("int8" in choice for choice in list_choices(tmp_path, DEGRADE))


@pytest.mark.usefixtures("_blind_samples")
def test_absent_classes_are_no_evidence_but_int8_still_finds_them(tmp_path: Path) -> None:
    engine = add_classifier(tmp_path, [draw_noise(seed) for seed in range(40)])
    assert "only 0 examples" in engine.manifest.evidence["int8"].flaw
    assert not list_choices(tmp_path, DEGRADE)
    assert list_choices(tmp_path, 'lossy.always=["int8"]') == {"int8"}
    assert list_choices(tmp_path, 'lossy.always=["jpeg90/2"]') == {"jpeg90/2"}
    for number, lamp in enumerate((RED, BLUE)):
        assert {
            outputs[0].argmax()
            for outputs in predictions(
                engine, [draw_noise(99, lamp).transpose(2, 0, 1)[None]], "int8"
            )
        } == {number}


@pytest.mark.parametrize("is_broken", [False, True])
@pytest.mark.parametrize(
    ("prediction_type", "shape"),
    [("labels", (3,)), ("sequence", (5, 3)), ("map", (4, 4, 3)), ("embedding", (5, 3))],
)
def test_each_kind_of_prediction_has_evidence_that_can_fail(
    tmp_path: Path,
    break_int8: Callable[..., None],
    prediction_type: str,
    shape: tuple[int, ...],
    *,
    is_broken: bool,
) -> None:
    break_int8("last", (2, 2), -2 if is_broken else 2.0001)
    ends = f"float{[1, *shape]}"
    file = write(
        tmp_path,
        f"({ends} x) => ({ends} y) {{ a = MatMul(x, first)  b = Tanh(a)  y = MatMul(b, last) }}",
        first=EYE,
        last=2 * EYE,
    )
    sample = arrays(tmp_path, x=np.random.default_rng(0).standard_normal((60, *shape), np.float32))
    classes = None if prediction_type == "embedding" else ("a", "b", "c")
    evidence = add(
        file,
        samples=sample,
        variants=BOTH_VARIANTS,
        prediction_type=prediction_type,
        classes=classes,
    ).manifest.evidence["int8"]
    assert evidence.num_examples >= 20
    assert (evidence.agreement < 0.8) == is_broken


@pytest.mark.long
@pytest.mark.usefixtures("_blind_samples")
def test_frames_without_objects_are_no_evidence(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    engine = add_detector(
        tmp_path, [draw_noise(seed) for seed in range(60)], boxes="yolov8", classes=("lamp",)
    )
    assert engine.manifest.evidence["int8"].num_examples == 0
    assert not list_choices(tmp_path)
    assert not list_choices(tmp_path, DEGRADE)
    print_added(report(find_model(tmp_path)), wide=True)
    printed = capsys.readouterr().out
    assert "does not use int8" in printed
    assert "100.0%" not in printed


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "is_trusted"),
    [
        (("bias", 4, 0.0001), True),
        (("head", 4, 0), False),
        (("bias", 4, 0.3), False),
        (("bias", 4, 5), False),
    ],
)
@pytest.mark.usefixtures("_no_image_codecs")
def test_a_detector_may_neither_lose_objects_nor_invent_them(
    tmp_path: Path,
    break_int8: Callable[..., None],
    fault: tuple[str, int, float],
    *,
    is_trusted: bool,
) -> None:
    break_int8(*fault)
    engine = add_detector(
        tmp_path,
        [draw_noise(seed, lamp) for seed in range(30) for lamp in (RED, None)],
        boxes="yolov8",
        classes=("lamp",),
    )
    evidence = engine.manifest.evidence["int8"]
    assert evidence.num_examples >= 20
    assert (evidence.agreement > 0.8) == is_trusted


@pytest.mark.usefixtures("_blind_samples")
def test_int8_keeps_confidences_beside_positions_in_pixels(tmp_path: Path) -> None:
    engine = add_detector(
        tmp_path, [draw_noise(seed, RED) for seed in range(20)], 600, prediction_type="tensors"
    )
    assert engine.manifest.evidence["int8"].flaw, (
        "a constant would give all predictions of this sample"
    )
    assert not list_choices(tmp_path, DEGRADE)
    for outputs in predictions(engine, [draw_noise(99, RED).transpose(2, 0, 1)[None]], "int8"):
        assert outputs[0][0, 4, 0] == pytest.approx(0.6, abs=0.02)


@pytest.mark.parametrize(("gain", "num_changed"), [(0.0101, 0), (0.0, 50)])
def test_small_values_count_in_an_output_of_unknown_meaning(
    tmp_path: Path, break_int8: Callable[..., None], gain: float, num_changed: int
) -> None:
    break_int8("gain", (7, 7), gain)
    text = (
        "(float[1,8] x) => (float[1,8] y) { a = MatMul(x, same)  b = Abs(a)  y = MatMul(b, gain) }"
    )
    file = write(
        tmp_path,
        text,
        same=np.eye(8, dtype=np.float32),
        gain=np.diag(np.float32([600] * 7 + [0.01])),
    )
    sample = arrays(tmp_path, x=np.random.default_rng(0).standard_normal((60, 8), np.float32))
    evidence = add(
        file, samples=sample, variants=BOTH_VARIANTS, prediction_type="tensors"
    ).manifest.evidence["int8"]
    assert (evidence.num_changed, evidence.num_examples) == (num_changed, 50)


def test_a_wrong_exit_changes_answers_unless_its_threshold_keeps_requests_from_it(
    tmp_path: Path,
) -> None:
    body = (
        "a = MatMul(x, first)  b = Tanh(a)  early = MatMul(b, wrong)  c = MatMul(b, second)  d ="
        " Tanh(c)  y = MatMul(d, last)"
    )
    file = write(
        tmp_path,
        f"(float[1,3] x) => (float[1,3] early, float[1,3] y) {{ {body} }}",
        first=EYE,
        wrong=-EYE,
        second=EYE,
        last=EYE,
    )
    sample = arrays(tmp_path, x=np.random.default_rng(0).standard_normal((150, 3), np.float32))
    add(file, samples=sample, has_exits=True, prediction_type="class")
    built = report(find_model(tmp_path))
    assert built.variants["fp32"].confidence.accuracy is None, "the sample has no labels"
    evidence = built.lossy_choices
    assert evidence["exit 0"].num_changed == evidence["exit 0"].num_examples > 0
    assert evidence["exits 0-1"].num_changed == 0


@pytest.mark.usefixtures("_blind_samples")
def test_int8_without_a_quantised_layer_is_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layer_choice, "MIN_FLOPS", 1e9)
    manifest = add_classifier(tmp_path, [draw_noise(seed) for seed in range(12)]).manifest
    assert list(manifest.variants) == ["fp32"]
    assert "no int8 variant, because no layer gains time from integers" in manifest.notes


def test_a_variant_that_gives_nan_is_left_out(
    tmp_path: Path, break_int8: Callable[..., None]
) -> None:
    break_int8("bias", 0, np.nan)
    manifest = add_classifier(tmp_path, [draw_noise(0)]).manifest
    assert list(manifest.variants) == ["fp32"]
    assert any("no int8 variant, because it fails on an example" in note for note in manifest.notes)


def test_a_variant_that_is_wrong_only_at_a_cut_is_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Engine.run

    def lose_tensors(engine: Engine, variant: str, *segment_and_tensors: Any) -> list[np.ndarray]:
        _, _, exit, _ = segment_and_tensors
        outputs = run(engine, variant, *segment_and_tensors)
        return (
            [np.zeros_like(each) for each in outputs]
            if variant == "int8" and exit is None
            else outputs
        )

    monkeypatch.setattr(Engine, "run", lose_tensors)
    manifest = add_classifier(tmp_path, [draw_noise(0, RED)]).manifest
    assert list(manifest.variants) == ["fp32"]
    assert any("change its output" in note for note in manifest.notes)
