"""Tests of the static quantisation of convolutions."""

from __future__ import annotations

import numpy as np
import onnx
import onnxruntime as ort
import pytest
from onnx import TensorProto, helper, numpy_helper

from drlctl.runtime.models.quantise import quantisation
from drlctl.runtime.models.quantise.quantisation import quantise

pytestmark = pytest.mark.usefixtures("_small_layers_gain_time")

SIDE = 8
RNG = np.random.default_rng(0)
IMAGES = RNG.integers(0, 256, (24, 1, 4, SIDE, SIDE)).astype(np.uint8)
EXAMPLES = [[image] for image in IMAGES]


def chain(
    *filters: np.ndarray, bias: np.ndarray | None = None, offset: float = -1.0
) -> onnx.ModelProto:
    """A normalisation, and the given convolutions, each with a ReLU, between two that pass their
    channels on and stay in float.

    A filter with one input channel is a depthwise convolution. `bias` is that of the last given
    one.
    """
    arrays = {
        "gain": np.float32(1 / 64),
        "offset": np.float32(offset),
        "pass": np.eye(4, dtype=np.float32).reshape(4, 4, 1, 1),
    }
    nodes = [
        helper.make_node("Cast", ["image"], ["float"], to=TensorProto.FLOAT, name="cast"),
        helper.make_node("Mul", ["float", "gain"], ["scaled"], name="scale"),
        helper.make_node("Add", ["scaled", "offset"], ["normalised"], name="shift"),
        helper.make_node("Conv", ["normalised", "pass"], ["x0"], name="first"),
    ]
    for number, weight in enumerate(filters):
        arrays[f"w{number}"] = weight.astype(np.float32)
        groups = len(weight) if weight.shape[1] == 1 else 1
        inputs = [f"x{number}", f"w{number}"]
        if bias is not None and number == len(filters) - 1:
            arrays["bias"], inputs = bias.astype(np.float32), [*inputs, "bias"]
        pads = [weight.shape[2] // 2] * 4
        nodes += [
            helper.make_node(
                "Conv", inputs, [f"y{number}"], name=f"conv{number}", group=groups, pads=pads
            ),
            helper.make_node("Relu", [f"y{number}"], [f"x{number + 1}"], name=f"relu{number}"),
        ]

    arrays["pass_again"] = np.eye(len(filters[-1]), dtype=np.float32)[:, :, None, None]
    nodes.append(
        helper.make_node("Conv", [f"x{len(filters)}", "pass_again"], ["result"], name="last")
    )
    image = helper.make_tensor_value_info("image", TensorProto.UINT8, IMAGES.shape[1:])
    result = helper.make_tensor_value_info(
        "result", TensorProto.FLOAT, [1, len(filters[-1]), SIDE, SIDE]
    )
    tensors = [numpy_helper.from_array(np.asarray(array), name) for name, array in arrays.items()]
    graph = helper.make_graph(nodes, "chain", [image], [result], initializer=tensors)
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 18)], ir_version=10)
    return onnx.shape_inference.infer_shapes(model, strict_mode=True)


def run(model: onnx.ModelProto, *, integers: bool = True) -> np.ndarray:
    """Results for all images.

    Without `integers`, the quantised values are computed with float kernels, which never saturate.
    """
    options = ort.SessionOptions()
    options.log_severity_level = 4
    if not integers:
        options.graph_optimization_level = ort.GraphOptimizationLevel.ORT_DISABLE_ALL
    session = ort.InferenceSession(
        model.SerializeToString(), options, providers=["CPUExecutionProvider"]
    )
    return np.concatenate([session.run(None, {"image": image})[0] for image in IMAGES])


@pytest.mark.parametrize(
    "shape", [(16, 4, 1, 1), (16, 4, 3, 3), (4, 1, 3, 3)], ids=["pointwise", "full", "depthwise"]
)
def test_integer_kernels_do_not_saturate(shape: tuple[int, ...]) -> None:
    """Weights as large as they can be, with bright inputs, give the same as float kernels up to one
    step.
    """
    filters = RNG.choice([-1.0, 1.0, 1.0, 0.98], shape)
    model = quantise(chain(filters, RNG.normal(size=(8, shape[0], 1, 1)), offset=0.0), EXAMPLES)
    exact = run(model, integers=False)
    assert np.abs(run(model) - exact).max() <= exact.max() / 100


def test_channel_without_weights_keeps_its_bias() -> None:
    """Trained networks have channels with weights near zero, whose prediction is their bias."""
    filters = RNG.normal(size=(4, 1, 3, 3))
    filters[2] = 1e-20
    model = chain(filters, bias=np.array([0.1, 0.2, 1.5, 0.0]))
    assert run(quantise(model, EXAMPLES))[:, 2] == pytest.approx(1.5, abs=0.1)


def test_rounded_weights_do_not_shift_the_mean() -> None:
    """The mean of each channel is that of the fp32 network, though every weight is rounded down."""
    filters = np.full((4, 4, 1, 1), 0.4 / 127)
    filters[:, 0] = 1.0
    model = chain(filters, offset=0.0)
    expected, got = run(model).mean((0, 2, 3)), run(quantise(model, EXAMPLES)).mean((0, 2, 3))
    np.testing.assert_allclose(got, expected, rtol=2e-3)


def test_normalisation_of_the_input_stays_in_float() -> None:
    """A quantised input would lose the lowest bits of the image."""
    quantised = quantise(chain(RNG.normal(size=(8, 4, 1, 1))), EXAMPLES).graph
    first = next(node for node in quantised.node if node.op_type == "QuantizeLinear")
    assert first.input[0] == "x0"


def test_what_stays_in_float_reads_exact_tensors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rounding the input of a quantised convolution does not reach a float operator that has the
    same input.
    """
    model = chain(RNG.normal(size=(4, 4, 1, 1)), RNG.normal(size=(4, 4, 1, 1)))
    model.graph.node.append(helper.make_node("Neg", ["x1"], ["exact"], name="reader"))
    model.graph.output.append(
        helper.make_tensor_value_info("exact", TensorProto.FLOAT, [1, 4, SIDE, SIDE])
    )
    monkeypatch.setattr(
        quantisation,
        "choose_layers",
        lambda graph, _: [node for node in graph.node if node.name == "conv1"],
    )
    quantised = quantise(model, EXAMPLES)
    (reader,) = (node for node in quantised.graph.node if node.name == "reader")
    (convolution,) = (node for node in quantised.graph.node if node.name == "conv1")
    assert list(reader.input) == ["x1"]
    assert "x1" not in convolution.input
