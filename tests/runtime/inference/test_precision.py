"""Tests of reading an ONNX file's precision, and of the tolerance that follows from it."""

from __future__ import annotations

import numpy as np
import pytest
from onnx import parser

from drlctl.runtime.inference.precision import agree, has_full_precision

SIGNATURE = "(float[2] x) => (float[2] y)"
BRANCH = "branch () => (float[2] z) {{ z = {}(x, x) }}"


@pytest.mark.parametrize(
    ("text", "is_full"),
    [
        (f"{SIGNATURE} {{ y = com.microsoft.QuickGelu(x) }}", True),
        ("(uint8[2] pixels) => (float[2] y) { y = Cast<to=1>(pixels) }", True),
        (f"{SIGNATURE} {{ int8_fp16 = Softmax<axis=10>(x) y = Abs(int8_fp16) }}", True),
        (f"{SIGNATURE} {{ y = DequantizeLinear(x, x) }}", False),
        (f"{SIGNATURE} {{ y = QLinearConv(x, x) }}", False),
        (f"{SIGNATURE} {{ y = MatMulInteger(x, x) }}", False),
        (f"{SIGNATURE} {{ y = com.microsoft.MatMulNBits(x, x) }}", False),
        (f"{SIGNATURE} {{ y = com.microsoft.QGemm(x, x) }}", False),
        (f"{SIGNATURE} {{ y = Cast<to=10>(x) }}", False),
        (f"{SIGNATURE} {{ y = Cast<to=16>(x) }}", False),
        ("(float16[2] x) => (float16[2] y) { y = Abs(x) }", False),
        (f"{SIGNATURE} <float16[1] w = {{1}}> {{ y = CastLike(x, w) }}", False),
        (f"{SIGNATURE} {{ y = Constant<value = float16[1] {{1}}>() }}", False),
        (f"{SIGNATURE} {{ y = If<then_branch = {BRANCH.format('Add')}>(x) }}", True),
        (f"{SIGNATURE} {{ y = If<then_branch = {BRANCH.format('ConvInteger')}>(x) }}", False),
        (
            f'{SIGNATURE} {{ y = own.F(x) }} <domain: "own"> F (a) => (b) {{ b = Cast<to=10>(a) }}',
            False,
        ),
    ],
)
def test_the_precision_is_read_from_the_graph(text: str, *, is_full: bool) -> None:
    model = parser.parse_model(f'<ir_version: 8, opset_import: ["": 17]> net {text}')
    assert has_full_precision(model.SerializeToString()) == is_full


def test_the_texts_of_a_quantised_graph_must_be_equal() -> None:
    scores, cat, dog = np.ones(2), np.array(["cat"], object), np.array(["dog"], object)
    assert agree([1.02 * scores, cat], [scores, cat], is_exact=False)
    assert not agree([scores, dog], [scores, cat], is_exact=False)
    assert not agree([scores], [scores, cat], is_exact=False)
