"""Lower resolutions and students get heads that imitate the full model, and have its outputs."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from PIL import Image

from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.building import builder, fitted_heads
from drlctl.runtime.models.building.ridge_head import RidgeHead
from drlctl.runtime.models.graph.trial import open_trial_session
from drlctl.runtime.models.spec.options import NO_SAMPLES, ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.workflows.modelling.building import add_model
from tests.support.models.onnx_files import COLOURS, EYE, PLAIN, paint, predictions, write
from tests.support.models.shots import write_shots

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("_no_image_codecs")]

SUMS = (
    "kept = Conv(x, gain)  active = Relu(kept)  axes = Constant<value_ints = [2, 3]>()"
    "  rgb = ReduceSum<keepdims = 0>(active, axes)  z = Gemm(rgb, head, bias)"
)
"""Its sums shrink with the resolution, and its bias does not. So it needs a new head there."""
GAIN = EYE[:, :, None, None] / 16**2
THREE = {"head": np.diag(np.float32([9, 9, 18])), "bias": np.float32([0, 0, -4.5])}
ONE = {"head": np.float32([[9], [0], [0]]), "bias": np.float32([-4.5])}


@pytest.fixture(autouse=True)
def _own_models(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No resolution is dropped for its time, which is noise with such small networks."""
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    monkeypatch.setattr(builder, "find_useless_rungs", lambda *_: {})


def paint_at_random(folder: Path, num: int, seed: int = 0) -> str:
    folder.mkdir()
    for number, colour in enumerate(np.random.default_rng(seed).integers(0, 256, (num, 3))):
        Image.new("RGB", (16, 16), tuple(colour)).save(folder / f"{number}.png")
    return str(folder)


def write_teacher(folder: Path, last: str = "Identity", **weights: Any) -> Path:
    weights = weights or THREE
    signature = f"(float[N,3,16,16] x) => (float[N,{len(weights['bias'])}] y)"
    return write(folder, f"{signature} {{ {SUMS}  y = {last}(z) }}", gain=GAIN, **weights)


def write_student(folder: Path) -> str:
    """It has five outputs, which are not the teacher's classes."""
    (folder / "student").mkdir()
    text = f"(float[1,3,8,8] x) => (float[1,5] y) {{ {COLOURS}  y = MatMul(rgb, mix) }}"
    mix = np.random.default_rng(0).normal(size=(3, 5)).astype(np.float32)
    return str(write(folder / "student", text, mix=mix))


def add(file: Path, **options: Any) -> Engine:
    options = {"settings": Settings(**PLAIN)} | options
    return Engine(Path(add_model(str(file), ModelOptions(**options), ignore_progress).directory))


def measure_agreement(engine: Engine, variant: str, folder: Path) -> float:
    """On new images. Each partition point must give the same output."""
    manifest = engine.manifest
    agrees = []
    for file in Path(paint_at_random(folder, 60, seed=1)).iterdir():
        pixels = [manifest.decode(np.fromfile(file, np.uint8))]
        (exact,) = engine.run("fp32", *manifest.whole_segment, pixels)
        (found,), *at_cuts = predictions(engine, pixels, variant)
        np.testing.assert_allclose(at_cuts, [[found]] * len(at_cuts), atol=1e-5)
        assert (found.shape, found.dtype) == (exact.shape, exact.dtype)
        if manifest.reading.scores == "probabilities":
            assert manifest.reading.expand_scores(found).min() >= 0
            assert manifest.reading.expand_scores(found).sum() == pytest.approx(1)
        logits = manifest.reading.to_logits(np.concatenate([found, exact]))
        agrees.append(logits[0].argmax() == logits[1].argmax())
    return float(np.mean(agrees))


@pytest.mark.parametrize(
    ("last", "weights"), [("Identity", THREE), ("Softmax", THREE), ("Sigmoid", ONE)]
)
def test_a_lower_resolution_gets_a_head(tmp_path: Path, last: str, weights: dict[str, Any]) -> None:
    samples = paint_at_random(tmp_path / "samples", 150)
    engine = add(
        write_teacher(tmp_path, last, **weights), samples=samples, variants=("fp32", "fp32-4")
    )
    manifest = engine.manifest
    assert measure_agreement(engine, "fp32-4", tmp_path / "new") > 0.8
    assert any(
        note.startswith("fp32-4 has a head fitted to 50 examples") for note in manifest.notes
    )
    assert (manifest.evidence or {})["fp32-4"].num_examples == 100

    rows = [[np.full((1, 3, 4, 4), level, np.uint8)] for level in (0, 200)]
    assert manifest.any_batch("fp32-4", *manifest.whole_segment)
    np.testing.assert_allclose(
        engine.run_batch("fp32-4", *manifest.whole_segment, rows),
        [engine.run("fp32-4", *manifest.whole_segment, row) for row in rows],
        atol=1e-5,
    )


@pytest.mark.long
def test_no_head_is_fitted_to_copies_of_the_measured_images(tmp_path: Path) -> None:
    samples = paint_at_random(tmp_path / "images", 40)
    for copy in range(8):
        shutil.copytree(samples, tmp_path / "copies" / str(copy))
    engine = add(
        write_teacher(tmp_path), samples=str(tmp_path / "copies"), variants=("fp32", "fp32-4")
    )
    assert any("no fitted heads" in note and "only 0" in note for note in engine.manifest.notes)
    assert measure_agreement(engine, "fp32-4", tmp_path / "new") < 0.7


@pytest.mark.long
def test_near_copies_do_not_raise_the_agreement_of_a_head(tmp_path: Path) -> None:
    """The classes depend on noise that a lower resolution loses, so a head can only memorise."""
    rng = np.random.default_rng(0)
    text = (
        "(float[N,3,64,64] x) => (float[N,8] y) { kept = Conv<strides = [4, 4]>(x, kernels)"
        "  active = Relu(kept)  pooled = ReduceMean<axes = [2, 3], keepdims = 0>(active)"
        "  y = MatMul(pooled, head) }"
    )
    kernels = rng.normal(size=(64, 3, 8, 8))
    kernels -= kernels.mean(axis=(2, 3), keepdims=True)
    head = rng.normal(size=(64, 8))
    head -= head.mean(axis=0)
    teacher = write(tmp_path, text, kernels=np.float32(kernels), head=np.float32(head))

    samples = str(write_shots(tmp_path / "shots", 30, 10, max_shift=0))
    manifest = add(teacher, samples=samples, variants=("fp32", "fp32-16")).manifest
    evidence = (manifest.evidence or {})["fp32-16"]
    assert evidence.num_changed > 0.3 * evidence.num_examples
    rough = "its agreements are rough, because 200 examples show only 20 different scenes"
    assert rough in manifest.notes


def test_a_student_learns_the_classes_and_goes_with_the_samples(tmp_path: Path) -> None:
    teacher = write_teacher(tmp_path, "Softmax")
    samples = paint_at_random(tmp_path / "samples", 120)
    engine = add(teacher, samples=samples, student=write_student(tmp_path))
    assert measure_agreement(engine, "student", tmp_path / "new") > 0.8
    assert (engine.manifest.evidence or {})["student"].num_examples == 60
    assert engine.manifest.variants["student"].flops > 3 * 8 * 8 + 2 * 3 * 5, "all layers count"

    assert "student" in add(teacher).manifest.variants, "the option is remembered"
    assert list(add(teacher, samples=NO_SAMPLES).manifest.variants) == ["fp32"]


def test_a_student_needs_a_classifier_and_enough_images(tmp_path: Path) -> None:
    teacher, student = write_teacher(tmp_path), write_student(tmp_path)
    samples = paint(tmp_path, red="red", blue="blue")
    with pytest.raises(InvalidConfig, match="--student needs examples"):
        add(teacher, student="hf://never/downloaded")
    with pytest.raises(InvalidConfig, match="is for a classifier of images"):
        add(
            teacher,
            student=student,
            samples=samples,
            settings=Settings(prediction_type="labels", **PLAIN),
        )
    with pytest.raises(InvalidModel, match="give at least 100 images of different scenes"):
        add(teacher, student=student, samples=samples)


@pytest.mark.parametrize("own_share", [0.0, 0.5])
def test_the_operators_compute_the_head(own_share: float) -> None:
    rng = np.random.default_rng(0)
    basis = np.linalg.qr(rng.normal(size=(6, 3)))[0]
    mean, weight, bias = rng.normal(size=6), rng.normal(size=(3, 4)), rng.normal(size=4)
    head = RidgeHead(mean, basis, weight, bias, own_share, fade=(0.3, 0.7))
    model = onnx.parser.parse_model(
        '<ir_version: 8, opset_import: ["": 13]> net (float[N,6] x, float[N,4] own) => () {}'
    )
    model.graph.output.add(name=fitted_heads._append_head(model, head, "x", "own"))

    x, own = (rng.normal(size=(50, size)).astype(np.float32) for size in (6, 4))
    (found,) = open_trial_session(model).run(None, {"x": x, "own": own})
    np.testing.assert_allclose(found, head.predict(x, own), atol=0.01)
