"""Lower resolutions and other models as variants: they take the full model's inputs, and return its
outputs.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest

from drlctl.runtime.artifacts.reading import Reading, softmax
from drlctl.runtime.errors import InvalidConfig, InvalidModel, InvalidTensor
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.inference.boxes import find_objects, read_candidates
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.models.building import measure
from drlctl.runtime.models.building.adapted_variants import _move_to_full_grid
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.transport.codecs.raw import make_tensor_spec
from drlctl.workflows.modelling.building import add_model
from tests.support.models.adapted import BODY, SIGNATURE, add_from_text, colours
from tests.support.models.onnx_files import EYE, PLAIN, arrays, predictions, write

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("_no_image_codecs", "_small_layers_gain_time"),
]


@pytest.fixture(autouse=True)
def _times_follow_the_pixels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def count_pixels(engine: Engine, _inputs: object) -> dict[str, Any]:
        manifest = engine.manifest
        sides = {
            name: (info.preprocessing or manifest).input.shape[-1]
            for name, info in manifest.variants.items()
        }
        return {
            name: ((side * 1e-5,) * manifest.num_stages, (0.0,) * len(manifest.exit_ends))
            for name, side in sides.items()
        }

    monkeypatch.setattr(measure, "_measure_reference_times", count_pixels)
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))


def add_file(file: Path, **options: Any) -> Engine:
    """Add a file, with ImageNet's preprocessing if its examples are a folder of images."""
    if Path(options.get("data") or options.get("samples") or file).is_dir():
        options = {"settings": Settings(preprocess="imagenet")} | options
    return Engine(Path(add_model(str(file), ModelOptions(**options), ignore_progress).directory))


def test_a_classifier_gets_lower_resolutions_that_share_its_weights(tmp_path: Path) -> None:
    """All resolutions agree on plain colours, so the lowest dominates the others."""
    body = (
        "a = Conv<strides = [8, 8]>(x, first)  b = Relu(a)  c = Conv(b, wide)  d = Relu(c)  pooled"
        " = GlobalAveragePool(d)  flat = Flatten(pooled)  y = MatMul(flat, head)"
    )
    eye = np.eye(40, dtype=np.float32)
    weights = {
        "first": eye[:, :3, None, None],
        "wide": eye[:, :, None, None],
        "head": eye[:, 2::-1],
    }
    engine = add_file(
        write(tmp_path, f"(float[N,3,224,224] x) => (float[N,3] y) {{ {body} }}", **weights),
        data=colours(tmp_path),
    )
    manifest = engine.manifest
    assert list(manifest.variants) == ["fp32", "int8", "int8-64"]
    assert (
        "no int8-160 variant, because int8-64 is faster and agrees with the full model at"
        " least as often"
    ) in manifest.notes
    assert not list(tmp_path.rglob("int8-160"))
    assert manifest.variants["int8-64"].weights.path == "int8/weights.safetensors"
    assert manifest.variants["int8-64"].cuts[1][0].shape[2:] == (8, 8)

    file = np.fromfile(tmp_path / "images/green/0.png", np.uint8)
    pixels = manifest.decode(file)
    tensor = OwnInputs(manifest).normalise(pixels)
    rows = [[manifest.decode(file, "int8-64")], [pixels], [tensor]]
    assert rows[0][0].shape == (1, 3, 64, 64)
    assert manifest.any_batch("int8-64", *manifest.whole_segment)
    batched = engine.run_batch("int8-64", *manifest.whole_segment, rows)
    for outputs in (
        *batched,
        *(outputs for row in rows for outputs in predictions(engine, row, "int8-64")),
    ):
        np.testing.assert_allclose(outputs, predictions(engine, [pixels])[0], atol=0.05)

    batch = np.concatenate([tensor, tensor])
    assert not manifest.fits_all_variants([make_tensor_spec(batch)])
    with pytest.raises(InvalidTensor, match="takes one image"):
        engine.run("int8-64", *manifest.whole_segment, [batch])


@pytest.mark.parametrize(
    ("shape", "tail", "prediction_type", "reason"),
    [
        (
            "1,3",
            "flat = Flatten(b)  y = MatMul(flat, head)",
            "class",
            "the graph fixes the size of its input",
        ),
        (
            "1,3,16,16",
            "y = Conv(b, same)",
            "map",
            "it returns float32[1, 3, 8, 8], but the full model float32[1, 3, 16, 16]",
        ),
        (
            "1,3,1,1",
            "c = GlobalAveragePool(b)  y = Conv(c, same)",
            "tensors",
            "may have coordinates",
        ),
    ],
)
def test_a_resolution_that_cannot_keep_the_signature_is_left_out(
    tmp_path: Path, shape: str, tail: str, prediction_type: str, reason: str
) -> None:
    text = (
        f"(float[1,3,16,16] x) => (float[{shape}] y) {{ a = Conv(x, same)  b = Relu(a)  {tail} }}"
    )
    file = write(tmp_path, text, same=EYE[:, :, None, None], head=np.ones((768, 3), np.float32))
    manifest = add_file(
        file,
        samples=colours(tmp_path),
        variants=("fp32", "fp32-8"),
        settings=Settings(preprocess="imagenet", prediction_type=prediction_type),
    ).manifest
    assert list(manifest.variants) == ["fp32"]
    assert any(reason in note for note in manifest.notes), manifest.notes


def write_detector(folder: Path, side: int) -> Path:
    """Each cell of 8 x 8 pixels finds an object of its colour.

    The box is the middle of the input, in pixels of whatever size that has.
    """
    body = """a = Conv(x, same)  b = Relu(a)
        cells = Conv<strides = [8, 8]>(b, head)  scores = Reshape(cells, flat)
        pooled = GlobalLpPool<p = 1>(b)  area = ReduceSum<keepdims = 0>(pooled)  side = Sqrt(area)
        box = Mul(side, shares)  y = Add(scores, box)"""
    weights = {
        "head": 0.9 * np.eye(7, 3, -4, np.float32)[:, :, None, None],
        "shares": np.float32([0.5, 0.5, 0.5, 0.25, 0, 0, 0])[:, None],
    }
    text = f"(float[1,3,{side},{side}] x) => (float[1,7,{side * side // 64}] y) {{ {body} }}"
    return write(
        folder, text, same=EYE[:, :, None, None], flat=np.int64([1, 7, -1]), **weights
    ).rename(folder / f"{side}.onnx")


@pytest.mark.parametrize("variant", ["fp32-16", "nano"])
def test_boxes_are_in_the_coordinates_of_the_full_model(tmp_path: Path, variant: str) -> None:
    engine = add_file(
        write_detector(tmp_path, 32),
        samples=colours(tmp_path),
        variants=("fp32", "fp32-16"),
        other_models=(f"nano={write_detector(tmp_path, 24)}",),
        settings=Settings(boxes="yolov8", **PLAIN),
    )
    manifest = engine.manifest
    assert manifest.evidence[variant].agreement == 1
    for outputs in predictions(
        engine, [manifest.decode(np.fromfile(tmp_path / "images/blue/0.png", np.uint8))], variant
    ):
        assert outputs[0].shape == (1, 7, 16)
        np.testing.assert_allclose(
            find_objects(outputs, manifest.reading, (32, 32)), [[8, 12, 24, 20, 2, 0.9]], atol=1e-3
        )


def test_an_oblong_detector_gets_a_resolution_that_fits_its_stride(tmp_path: Path) -> None:
    """The network adds two feature maps, as a pyramid does. 128 x 77 pixels would not work."""
    body = """a = Conv(x, same)  fine = AveragePool<kernel_shape = [16, 16], strides = [16, 16]>(a)
        coarse = AveragePool<kernel_shape = [2, 2], strides = [2, 2]>(fine)
        doubled = Resize(coarse, , scales)  joined = Add(fine, doubled)
        cells = Conv(joined, head)  scores = Reshape(cells, flat)  y = Add(scores, box)"""
    file = write(
        tmp_path,
        f"(float[1,3,96,160] x) => (float[1,7,60] y) {{ {body} }}",
        same=EYE[:, :, None, None],
        scales=np.float32([1, 1, 2, 2]),
        head=0.45 * np.eye(7, 3, -4, np.float32)[:, :, None, None],
        flat=np.int64([1, 7, -1]),
        box=np.float32([60, 40, 120, 80, 0, 0, 0])[:, None],
    )
    engine = add_file(
        file,
        samples=colours(tmp_path),
        variants=("fp32", "fp32-128"),
        settings=Settings(boxes="yolov8", **PLAIN),
    )
    manifest = engine.manifest
    assert manifest.variants["fp32-128"].preprocessing.input.shape == (1, 3, 64, 128)

    # A letterbox of its own would put the image elsewhere than the boxes are mapped back from.
    image = np.fromfile(tmp_path / "images/blue/0.png", np.uint8)
    np.testing.assert_array_equal(manifest.decode(image, "fp32-128"), manifest.decode(image))


def test_a_smaller_yolox_has_its_boxes_in_the_full_grid(tmp_path: Path) -> None:
    """The input has half of the full model's 128 x 256 pixels."""
    rows = np.random.default_rng(0).uniform(0.1, 1, (1, 168, 7)).astype(np.float32)
    model = onnx.load(write(tmp_path, "(float[1,168,7] x) => (float[1,168,7] y) { y = Relu(x) }"))
    model.graph.output[0].name = _move_to_full_grid(
        model, "y", make_tensor_spec(rows), (64, 128), (128, 256)
    )
    (moved,) = onnxruntime.InferenceSession(model.SerializeToString()).run(None, {"x": rows})

    reading = Reading(outputs=(0,), boxes="yolox")
    padded = np.pad(moved, ((0, 0), (0, 672 - 168), (0, 0)))
    found, _ = read_candidates([padded], reading, (128, 256), min_confidence=0.0)
    small, _ = read_candidates([rows], reading, (64, 128), min_confidence=0.0)
    np.testing.assert_allclose(found, small * [2, 2, 2, 2, 1, 1], atol=1e-3)


def test_an_added_model_keeps_its_preprocessing_and_sends_only_its_outputs(tmp_path: Path) -> None:
    """It has another size, layout, colour order and normalisation, and returns probabilities."""
    images = colours(tmp_path)
    odd = (
        "(float[1,7,7,3] last) => (float[1,3] shares) { x = Transpose<perm=[0,3,1,2]>(last)"
        f"  {BODY}  shares = Softmax(y) }}"
    )
    add_from_text(
        tmp_path,
        "odd",
        odd,
        images,
        EYE,
        colours="bgr",
        scores="probabilities",
        mean=(0.1, 0.2, 0.3),
        std=(0.5,),
    )
    alone = Engine(ensure_model("odd"))
    engine = add_file(
        write(tmp_path, f"{SIGNATURE} {{ {BODY} }}", order=EYE[::-1]),
        data=images,
        other_models=("small=odd",),
    )
    file = np.fromfile(tmp_path / "images/red/0.png", np.uint8)
    (expected,) = predictions(alone, [alone.manifest.decode(file)])[0]
    pixels = engine.manifest.decode(file)
    for given in (
        engine.manifest.decode(file, "small"),
        pixels,
        OwnInputs(engine.manifest).normalise(pixels),
    ):
        for (logits,) in (
            *predictions(engine, [given], "small"),
            *engine.run_to_cuts("small", [given])[1:],
        ):
            np.testing.assert_allclose(softmax(logits), expected, atol=1e-5)


def test_models_for_tables_can_be_variants_but_only_of_their_like(tmp_path: Path) -> None:
    rows = np.tile(EYE, (8, 1))
    data = arrays(tmp_path, x=rows, labels=rows.argmax(axis=1))
    text = "(float[N,3] x) => (float[N,3] y) { y = MatMul(x, order) }"
    add_from_text(tmp_path, "table", text, data, 2 * EYE)
    add_from_text(tmp_path, "swapped", text, data, EYE, classes=("0", "2", "1"))
    add_from_text(tmp_path, "images", f"{SIGNATURE} {{ {BODY} }}", colours(tmp_path), EYE, **PLAIN)
    file = write(tmp_path, text, order=3 * EYE)
    np.testing.assert_allclose(
        predictions(add_file(file, data=data, other_models=("small=table",)), [rows], "small")[0][
            0
        ],
        2 * rows,
    )
    for other, reason in (("swapped", "another order"), ("images", "not of the same kind")):
        with pytest.raises(InvalidModel, match=reason):
            add_file(file, data=data, other_models=(f"small={other}",))

    with pytest.raises(InvalidConfig, match="examples to compare"):
        add_file(file, name="without-data", other_models=("small=table",))


@pytest.mark.parametrize(
    "option",
    [
        "small",
        "../up=a.onnx",
        "FP32=a.onnx",
        "int8-160=a.onnx",
        "all=a.onnx",
        "exits=a.onnx",
        "jpeg75=a.onnx",
    ],
)
def test_a_name_is_neither_a_path_nor_another_technique(option: str) -> None:
    with pytest.raises(InvalidConfig, match=r"must be like|own techniques"):
        add_file(Path("net.onnx"), other_models=(option,))
