"""Whatever ONNX Runtime runs is served, and answers as it does there."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime as ort
import pytest
from onnxruntime import quantization
from onnxruntime.transformers.float16 import convert_float_to_float16

from drlctl.runtime.artifacts.tensor_types import to_message, to_texts
from drlctl.runtime.errors import InvalidModel, InvalidTensor, OutOfMemory
from drlctl.runtime.inference.deviation import measure_deviation
from drlctl.runtime.inference.engine import make_random_inputs
from drlctl.runtime.models.graph import onnx_file
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.quantise import graph_variants
from tests.support.models.onnx_files import (
    COLOURS,
    EYE,
    add,
    arrays,
    assert_like_file,
    paint,
    predictions,
    write,
)

RNG = np.random.default_rng(0)
IMAGE = RNG.random((1, 3, 16, 16), np.float32)
LAYERS = "a = MatMul(x, w)  b = Relu(a)  c = MatMul(b, w)  d = Relu(c)"
"""Two layers, from `x` [..., 3] to `d`."""


def convolutions(folder: Path, shape: str = "1,3,16,16") -> Path:
    """Six convolutions with random weights."""
    layers = "".join(
        f"c{n} = Conv<pads=[1,1,1,1]>(r{n}, k{n})  r{n + 1} = Relu(c{n})  " for n in range(6)
    )
    kernels = {
        f"k{n}": RNG.normal(0.05, 0.2, (8, 8 if n else 3, 3, 3)).astype(np.float32)
        for n in range(6)
    }
    return write(
        folder,
        f"(float[{shape}] r0) => (float[?,8] y) {{ {layers} p = GlobalAveragePool(r6)  y ="
        " Flatten(p) }",
        **kernels,
    )


class OneImage(quantization.CalibrationDataReader):
    def __init__(self) -> None:
        self._feeds = iter([{"r0": IMAGE}])

    def get_next(self) -> Any:
        return next(self._feeds, None)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["QDQ", "QOperator", "float16", "optimised"])
def test_converted_files_are_cut_like_others(form: str, tmp_path: Path) -> None:
    """ONNX Runtime's own tools write them. Two of them use operators of its own domain."""
    plain, file = convolutions(tmp_path), tmp_path / "converted.onnx"
    if form == "float16":
        onnx.save(convert_float_to_float16(onnx.load(plain), keep_io_types=True), file)
    elif form == "optimised":
        options = ort.SessionOptions()
        options.graph_optimization_level = ort.GraphOptimizationLevel.ORT_ENABLE_EXTENDED
        options.optimized_model_filepath = str(file)
        ort.InferenceSession(plain, options)
    else:
        quantization.quantize_static(
            plain, file, OneImage(), quant_format=quantization.QuantFormat[form]
        )

    engine = add(file)
    assert not any("change the output" in note for note in engine.manifest.notes)
    assert engine.manifest.num_stages >= 5

    # After a cut in int8, an x86 processor would compute the next layer in floats.
    if form == "QDQ":
        assert {
            spec.dtype for cut in engine.manifest.variants["fp32"].cuts[1:] for spec in cut
        } == {"uint8"}
    assert_like_file(engine, file, IMAGE, tolerance=1e-2 if form == "float16" else 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["-1,3,-1,-1", "N,3,H,W"])
@pytest.mark.usefixtures("_small_layers_gain_time")
def test_the_files_own_inputs_stay_accepted(shape: str, tmp_path: Path) -> None:
    """A model for images also takes floats, in every shape that the file allows.

    Paddle writes -1 for variable lengths.
    """
    file = convolutions(tmp_path, shape)
    engine = add(
        file,
        samples=paint(tmp_path, red="red"),
        preprocess="imagenet",
        shape=(1, 3, 16, 16),
        variants=("fp32", "int8", "fp16"),
    )
    assert (engine.manifest.num_stages, list(engine.manifest.variants)) == (
        5,
        ["fp32", "int8", "fp16"],
    )
    other = RNG.random((2, 3, 9, 31), np.float32)
    for image in (IMAGE, other):
        assert_like_file(engine, file, image)

    assert {
        outputs[0].shape
        for variant in ("int8", "fp16")
        for outputs in predictions(engine, [other], variant)
    } == {(2, 8)}
    with pytest.raises(
        InvalidTensor,
        match=(
            r"float32\[\?, 3, \?, \?\], an image file, or uint8\[1, 3, 16, 16\]; got float32\[1, 4"
        ),
    ):
        engine.run("fp32", 0, 1, None, [np.zeros((1, 4, 16, 16), np.float32)])


@pytest.mark.slow
def test_lengths_travel_across_cuts(tmp_path: Path) -> None:
    """The shape of the input is needed at the end.

    Measurements get it too, in place of random numbers.
    """
    body = (
        f"size = Shape(in)  x = Reshape(in, rows)  {LAYERS}  e = MatMul(d, w)  y = Reshape(e, size)"
    )
    file = write(
        tmp_path, f"(float[1,T,3] in) => (float[1,T,3] y) {{ {body} }}", w=EYE + 1, rows=[-1, 3]
    )
    engine = add(file, shape=(1, 5, 3))
    assert engine.manifest.num_stages > 1
    for length in (1, 5, 40):
        assert_like_file(engine, file, RNG.random((1, length, 3), np.float32))

    for cut in range(engine.manifest.num_stages):
        tensors = make_random_inputs(engine.manifest.variants["fp32"], cut, RNG)
        assert engine.run("fp32", cut, engine.manifest.num_stages, 0, tensors)[0].shape == (1, 5, 3)


@pytest.mark.slow
def test_the_number_of_axes_can_vary_at_a_cut(tmp_path: Path) -> None:
    """Squeeze removes the axis of time if that has the length 1."""
    file = write(
        tmp_path,
        f"(float[1,T,3] in) => (float[3] y) {{ x = Squeeze(in)  {LAYERS}  y = MatMul(d, w) }}",
        w=EYE + 1,
    )
    engine = add(file)
    assert engine.manifest.num_stages > 1
    for length in (1, 4):
        assert_like_file(engine, file, np.ones((1, length, 3), np.float32))


@pytest.mark.slow
def test_branches_read_tensors_from_before_a_cut(tmp_path: Path) -> None:
    """Both branches are right, also the one that no example took.

    Requests are not batched, because they share the condition.
    """
    branches = (
        "then_branch = yes () => (float[1,3] t) { t = Add(d, a) }, else_branch = no () =>"
        " (float[1,3] e) { e = Neg(x) }"
    )
    body = (
        f"{LAYERS}  top = ReduceMax<keepdims=0>(d)  is_big = Greater(top, big)  f ="
        f" If<{branches}>(is_big)  y = MatMul(f, w)"
    )
    file = write(
        tmp_path, f"(float[1,3] x) => (float[1,3] y) {{ {body} }}", w=EYE + 1, big=np.float32(1000)
    )
    engine = add(file)
    assert engine.manifest.num_stages > 1
    assert "no batches" in engine.manifest.notes[0]
    for level in (1, 1000):
        assert_like_file(engine, file, np.full((1, 3), level, np.float32))


@pytest.mark.slow
def test_answers_have_as_many_rows_as_were_found(tmp_path: Path) -> None:
    """Also none."""
    file = write(
        tmp_path, f"(float[1,3] x) => (int64[2,N] y) {{ {LAYERS}  y = NonZero(d) }}", w=EYE
    )
    engine = add(file, samples=arrays(tmp_path, x=np.tri(4, 3, -1, np.float32)))
    assert engine.manifest.variants["fp32"].accuracy["test"] == (1.0,)
    for row in np.tri(4, 3, -1, np.float32):
        assert_like_file(engine, file, row[None])


@pytest.mark.slow
def test_inputs_need_no_batch_axis(tmp_path: Path) -> None:
    """A vector of settings, a state and a scalar, as voice models have them."""
    body = f"{LAYERS}  e = Mul(d, scales)  f = MatMul(e, w)  y = Mul(f, rate)  next = Add(state, f)"
    signature = (
        "(float[N,3] x, float[3] scales, float[2,1,3] state, float rate) => (float[N,3] y,"
        " float[2,1,3] next)"
    )
    file = write(tmp_path, f"{signature} {{ {body} }}", w=EYE + 1)
    given = {
        "x": np.ones((6, 3), np.float32),
        "scales": np.ones((6, 3), np.float32),
        "state": np.zeros((2, 1, 3), np.float32),
    }
    engine = add(file, samples=arrays(tmp_path, **given, rate=np.float32(2)))
    assert_like_file(
        engine,
        file,
        *(np.asarray(RNG.random(shape), np.float32) for shape in ((1, 3), (3,), (2, 1, 3), ())),
    )


@pytest.mark.slow
def test_linked_weights_are_read(tmp_path: Path) -> None:
    """In the hub's cache, a model and its weights are links into one folder."""
    blobs, snapshot = tmp_path / "blobs", tmp_path / "snapshot"
    blobs.mkdir()
    snapshot.mkdir()
    file = convolutions(tmp_path)
    onnx.save(
        onnx.load(file),
        blobs / "net.onnx",
        save_as_external_data=True,
        location="net.data",
        size_threshold=0,
    )
    for name in ("net.onnx", "net.data"):
        (snapshot / name).symlink_to((blobs / name).rename(blobs / f"hash-of-{name}"))

    assert_like_file(add(snapshot / "net.onnx"), file, IMAGE)
    (snapshot / "net.data").unlink()
    (snapshot / "net.data").symlink_to(file)
    with pytest.raises(InvalidModel, match="not inside its folder"):
        add(snapshot / "net.onnx")


def test_a_classical_model_has_its_own_classes(tmp_path: Path) -> None:
    """As skl2onnx writes it: a label, and maps from class to probability, which become a tensor.

    Missing values pass.
    """
    names = '["low", "middle", "high"]'
    body = f"""filled = ai.onnx.ml.Imputer<imputed_value_floats=[0.0], replaced_value_float=nan>(x)
        label, p = ai.onnx.ml.LinearClassifier<classlabels_strings={names},
            coefficients=[9.0,0.0,0.0,0.0,9.0,0.0,0.0,0.0,9.0],
            intercepts=[0.0,0.0,0.0], post_transform="SOFTMAX">(filled)
        shares = ai.onnx.ml.ZipMap<classlabels_strings={names}>(p)"""
    file = write(
        tmp_path,
        f"(float[N,3] x) => (string[N] label, seq(map(string, float)) shares) {{ {body} }}",
    )
    engine = add(file, data=arrays(tmp_path, x=np.tile(EYE, (4, 1)), labels=np.arange(12) % 3))
    manifest = engine.manifest
    assert (manifest.classes, manifest.variants["fp32"].accuracy["test"]) == (
        ("low", "middle", "high"),
        (1.0,),
    )
    assert "offloaded as a whole" in manifest.notes[0]
    rows = np.float32([[np.nan, 0, 1], [0, 1, 0]])
    ((label, shares),) = predictions(engine, [rows])
    expected_label, maps = ort.InferenceSession(file).run(None, {"x": rows})
    assert to_texts(label).tolist() == expected_label.tolist() == ["high", "middle"]
    assert shares.tolist() == [[row[name] for name in manifest.classes] for row in maps]


def test_texts_are_inputs(tmp_path: Path) -> None:
    """They cross links as bytes."""
    body = (
        'y = ai.onnx.ml.LabelEncoder<keys_strings=["süß", "sour"], values_int64s=[1, 2],'
        " default_int64=0>(words)"
    )
    engine = add(
        write(tmp_path, f"(string[N] words) => (int64[N] y) {{ {body} }}"),
        example=arrays(tmp_path, words=["sour"]),
    )
    assert predictions(engine, [to_message(np.array(["süß", "", "sour"]))])[0][0].tolist() == [
        1,
        0,
        2,
    ]
    with pytest.raises(InvalidTensor, match="UTF-8"):
        predictions(engine, [np.uint8([[255, 254]])])


def test_a_random_model_is_offloaded_whole(tmp_path: Path) -> None:
    """No comparison can show that its cuts are right."""
    file = write(
        tmp_path,
        f"(float[1,3] x) => (float[1,3] y) {{ {LAYERS}  n = RandomNormalLike(d)  y = Add(d, n) }}",
        w=EYE,
    )
    manifest = add(file).manifest
    assert (manifest.num_stages, manifest.variants["fp32"].largest_difference) == (1, None)
    assert "random numbers" in manifest.notes[0]


def test_an_input_that_needs_more_memory_than_there_is_fails_alone(tmp_path: Path) -> None:
    """A million tokens would need 4 TB for their attention."""
    file = write(
        tmp_path,
        "(float[T,1] x) => (float y) { t = Transpose(x)  a = MatMul(x, t)  y ="
        " ReduceSum<keepdims=0>(a) }",
    )
    engine = add(file)
    with pytest.raises(OutOfMemory, match="Available memory"):
        predictions(engine, [np.ones((1_000_000, 1), np.float32)])
    assert_like_file(engine, file, np.ones((100, 1), np.float32))


def test_an_index_outside_its_table_is_the_clients_fault(tmp_path: Path) -> None:
    """The node that computes it has no fault."""
    engine = add(
        write(tmp_path, "(int64[1,2] ids) => (float[1,2,3] y) { y = Gather(w, ids) }", w=EYE)
    )
    with pytest.raises(InvalidTensor, match="does not take these tensors"):
        predictions(engine, [np.array([[0, 3]])])


# ----------------------------------------------------------------
# Faults of drlctl's own rewriting, which the comparison must find


def doubled(model: onnx.ModelProto, weight: str) -> onnx.ModelProto:
    """The model with a wrong weight."""
    for tensor in model.graph.initializer:
        if tensor.name == weight:
            tensor.CopyFrom(
                onnx.numpy_helper.from_array(2 * onnx.numpy_helper.to_array(tensor), weight)
            )
    return model


@pytest.mark.slow
@pytest.mark.parametrize(
    "segment", [(3, 5, 0), (1, 3, None)], ids=["after a cut", "between two cuts"]
)
def test_a_cut_that_changes_the_prediction_is_not_kept(
    segment: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others stay."""
    extract = StagedGraph.extract

    def faulty(graph: StagedGraph, *wanted: Any) -> onnx.ModelProto:
        model = extract(graph, *wanted)
        if wanted == segment and graph.num_stages == 5:
            next(node for node in model.graph.node if node.op_type == "Relu").op_type = "Neg"
        return model

    monkeypatch.setattr(StagedGraph, "extract", faulty)
    file = convolutions(tmp_path)
    engine = add(file)
    assert (engine.manifest.num_stages, engine.manifest.notes) == (
        4,
        ("1 of 5 partition points change the output, and are dropped",),
    )
    assert_like_file(engine, file, IMAGE)


@pytest.mark.slow
def test_a_wrong_rewrite_leaves_the_untouched_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rewritten graph agrees with itself at every cut."""
    simplified = onnx_file.simplified
    monkeypatch.setattr(onnx_file, "simplified", lambda model: doubled(simplified(model), "k2"))
    file = convolutions(tmp_path)
    engine = add(file, variants=("fp32", "int8"))
    assert (engine.manifest.num_stages, list(engine.manifest.variants)) == (1, ["fp32"])
    assert "differ from those of the original model" in engine.manifest.notes[0]
    assert_like_file(engine, file, IMAGE)


@pytest.mark.slow
def test_variants_are_measured_against_the_untouched_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that fails is left out, with the reason."""
    monkeypatch.setitem(
        graph_variants.VARIANTS,
        "fp16",
        lambda graph, _: graph.replace_model(doubled(graph.model, "w"), {}),
    )
    file = write(
        tmp_path,
        f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, w) }}",
        w=EYE,
    )
    options = {
        "samples": paint(tmp_path, red="red"),
        "preprocess": "0-1",
        "prediction_type": "tensors",
    }
    manifest = add(file, variants=("fp32", "int8", "fp16"), **options).manifest
    found = {
        name: (info.largest_difference, info.accuracy["test"])
        for name, info in manifest.variants.items()
    }
    assert found == {
        "fp32": (pytest.approx(0, abs=1e-6), (1.0,)),
        "fp16": (pytest.approx(1), (0.0,)),
    }
    assert manifest.notes[0].startswith("no int8 variant, because")


def test_differences_by_hand() -> None:
    """A small value counts beside large ones.

    Integers, shapes and the places of NaN must be equal.
    """
    assert measure_deviation([np.float32([4, 1.5, np.nan])], [np.float32([4, 1, np.nan])])[
        :2
    ] == pytest.approx((0.5 / (1 + 1), 0.5))
    for found, expected in (([1], [2]), ([1.0, 1.0], [1.0]), ([np.nan], [1.0]), ([1.0], [np.inf])):
        assert measure_deviation([np.array(found)], [np.array(expected)]).relative == np.inf
