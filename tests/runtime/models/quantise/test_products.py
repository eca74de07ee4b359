"""Tests of the quantisation of matrix products and embeddings, in a small transformer with a
padding mask.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import numpy as np
import onnx
import onnxruntime as ort
import pytest
import torch
from torch import nn

from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.learn.export import export_graph
from drlctl.runtime.models.quantise.graph_variants import int8
from drlctl.runtime.models.quantise.products import find_products
from drlctl.runtime.models.quantise.quantisation import quantise
from tests.support.models.graphs import assert_splits_transparently, run, run_each
from tests.support.models.stages import stage

pytestmark = pytest.mark.long

WIDTH, LENGTH, WORDS = 48, 12, 200
OUTLIER = 60.0
"""Factor of one channel, as in large trained transformers."""


class Encoder(nn.Module):
    """A classifier of tokens with a padding mask.

    One input channel of its layers is much larger than the others.
    """

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(WORDS, WIDTH)
        layer = nn.TransformerEncoderLayer(
            WIDTH, 4, 2 * WIDTH, batch_first=True, activation="gelu", norm_first=True
        )
        self.encode = nn.TransformerEncoder(layer, 3, enable_nested_tensor=False)
        self.classify = nn.Linear(WIDTH, 5)
        for block in self.encode.layers:
            for norm, weight in (
                (block.norm1, block.self_attn.in_proj_weight),
                (block.norm2, block.linear1.weight),
            ):
                norm.weight.data[7] *= OUTLIER
                weight.data[:, 7] /= OUTLIER

    def forward(self, ids: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
        """int64 [N, T] twice -> logits [N, 5]"""
        logits: torch.Tensor = self.classify(
            self.encode(self.embed(ids), src_key_padding_mask=mask == 0).mean(1)
        )
        return logits


def examples(num: int, seed: int) -> list[list[np.ndarray]]:
    """Token ids, and masks with padding at the end."""
    rng = np.random.default_rng(seed)
    lengths = rng.integers(4, LENGTH + 1, num)
    return [
        [rng.integers(0, WORDS, (1, LENGTH)), (np.arange(LENGTH) < length).astype(np.int64)[None]]
        for length in lengths
    ]


@pytest.fixture(scope="module")
def fp32() -> StagedGraph:
    """The network, cut between its layers."""
    torch.manual_seed(0)
    tensors = [torch.from_numpy(each) for each in examples(1, 0)[0]]
    return stage(export_graph(Encoder(), tensors, ("ids", "mask")), examples=examples(1, 0)[0])


@pytest.fixture(scope="module")
def quantised(fp32: StagedGraph) -> StagedGraph:
    """Its int8 variant."""
    return int8(fp32, examples(32, 1))


def _error(model: onnx.ModelProto, reference: onnx.ModelProto) -> float:
    """Mean difference of the logits, relative to their variation from input to input."""
    expected, got = (run_each(each, examples(24, 2)) for each in (reference, model))
    return float(np.abs(got - expected).mean() / (expected - expected.mean(0)).std())


def test_large_channel_does_not_take_the_precision_of_others(fp32: StagedGraph) -> None:
    """With one scale for all channels and no factors, the error is 17 %."""
    assert _error(quantise(fp32.model, examples(32, 1)), fp32.model) < 0.08


def test_answers_stay_near_those_of_fp32(fp32: StagedGraph, quantised: StagedGraph) -> None:
    """Rounding the tensors at all cuts adds little."""
    assert _error(quantised.model, fp32.model) < 0.2


def test_parts_give_exactly_the_prediction_of_the_whole(quantised: StagedGraph) -> None:
    """The tensors at cuts are rounded in the whole network too."""
    whole = quantised.extract(0, quantised.num_stages, 0)
    for inputs in examples(3, 3):
        assert_splits_transparently(quantised, inputs, run(whole, inputs), rtol=0.0)


def test_files_shrink_and_no_cut_is_clamped_to_the_sample(
    fp32: StagedGraph, quantised: StagedGraph
) -> None:
    for cut in range(1, fp32.num_stages + 1):
        assert [spec.dtype for spec in quantised.get_specs(cut)] == [
            spec.dtype for spec in fp32.get_specs(cut)
        ]
    weights = [
        sum(len(each.raw_data) for each in graph.model.graph.initializer)
        for graph in (fp32, quantised)
    ]
    assert weights[1] < 0.4 * weights[0]


def test_products_run_in_integers(
    fp32: StagedGraph, quantised: StagedGraph, tmp_path: Path
) -> None:
    """ONNX Runtime finds integer kernels for all layers but the last."""
    options = ort.SessionOptions()
    options.log_severity_level = 3
    options.optimized_model_filepath = str(tmp_path / "optimised.onnx")
    ort.InferenceSession(
        quantised.model.SerializeToString(), options, providers=["CPUExecutionProvider"]
    )
    kinds = Counter(node.op_type for node in onnx.load(tmp_path / "optimised.onnx").graph.node)
    assert (
        kinds["QGemm"] + kinds["MatMulIntegerToFloat"] == len(find_products(fp32.model.graph)) == 12
    )
    assert kinds["Gemm"] == 1
