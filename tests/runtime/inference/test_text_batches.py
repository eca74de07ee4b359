"""A list of texts gives each text's own outputs, whatever the network does with padding."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from tokenizers import Tokenizer, models, pre_tokenizers

from drlctl.client.request_inputs import to_input
from drlctl.runtime.artifacts.text_list import join_rows, split_rows
from drlctl.runtime.core.events import Run
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.text_batches import run_texts
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.node.workers.compute_worker import ComputeWorker
from drlctl.runtime.transport.codecs.payload import pack, unpack
from tests.support.models.onnx_files import write

TEXTS = ["a b", "b", "b b", "a a b a", "a", "b a"]
POOLED = "x = Gather(words, input_ids) m = ReduceMean<axes=[1], keepdims=0>(x) h = MatMul(m, w)"
NETWORKS = {
    "without a mask": ("N", f"{POOLED} r = Relu(h) y = MatMul(r, v)"),
    "with one row": ("1", f"{POOLED} r = Relu(h) y = MatMul(r, v)"),
    "mixing its rows": ("N", f"{POOLED} top = ReduceMax(h) r = Sub(h, top) y = MatMul(r, v)"),
}


def build_engine(folder: Path, text: str, **weights: np.ndarray) -> Engine:
    tokenizer = Tokenizer(models.WordLevel({"?": 0, "a": 1, "b": 2}, "?"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    file = write(folder, text, **weights)
    return Engine(build_spec(add_spec(str(file), ModelOptions(variants=("fp32",))), folder))


@pytest.mark.slow
@pytest.mark.parametrize("network", NETWORKS)
def test_each_text_gets_its_own_outputs_at_every_cut(network: str, tmp_path: Path) -> None:
    rows, body = NETWORKS[network]
    words, w, v = np.random.default_rng(0).standard_normal((3, 3, 3), np.float32)
    text = f"(int64[{rows},T] input_ids) => (float[{rows},3] y) {{ {body} }}"
    engine = build_engine(tmp_path, text, words=words, w=w, v=v)
    manifest = engine.manifest
    _, end, exit = manifest.whole_segment
    alone = [engine.run("fp32", 0, end, exit, to_input(text, manifest).tensors) for text in TEXTS]

    assert end > 1
    for cut in range(end):
        tensors = to_input(TEXTS, manifest).tensors
        if cut:
            tensors = run_texts(engine, ("fp32", 0, cut, None), tensors)
        assert manifest.is_text_list("fp32", cut, tensors)
        outputs = run_texts(engine, ("fp32", cut, end, exit), tensors)
        np.testing.assert_allclose(split_rows(outputs), alone, atol=1e-6)

    # A device may only encode the list, without computing a stage.
    tokens = to_input(TEXTS, manifest).tensors
    job = Run(
        request_id=1,
        model="net",
        variant="fp32",
        start=0,
        stop=0,
        exit=None,
        early=(),
        payload=pack(tokens),
        codec="compact",
        slowdown=1.0,
    )
    encoded = ComputeWorker({"net": engine}, Mock()).perform(job)
    assert not encoded.error
    np.testing.assert_equal(unpack(encoded.payload).tensors, tokens)


@pytest.mark.slow
@pytest.mark.parametrize("omitted", [(1,), ()])
def test_a_long_list_holds_no_more_outputs_than_a_message_carries(
    omitted: tuple[int, ...], tmp_path: Path
) -> None:
    text = (
        "(int64[N,T] input_ids) => (float[N,1024] means, float[N,T,1024] tokens) {"
        " tokens = Gather(words, input_ids) means = ReduceMean<axes=[1], keepdims=0>(tokens) }"
    )
    engine = build_engine(tmp_path, text, words=np.ones((3, 1024), np.float32))
    start, stop, exit = engine.manifest.whole_segment
    job = Run(
        request_id=1,
        model="net",
        variant="fp32",
        start=start,
        stop=stop,
        exit=exit,
        early=(),
        payload=pack(to_input(["a " * 128] * 256, engine.manifest).tensors),
        codec="identity",
        slowdown=1.0,
        omitted=omitted,
    )
    worker = ComputeWorker({"net": engine}, Mock())
    engine.run = Mock(wraps=engine.run)
    done = worker.perform(job)

    if omitted:
        rows = split_rows(unpack(done.payload).tensors)
        assert [(means.shape, tokens.size) for means, tokens in rows] == [((1, 1024), 0)] * 256
    else:
        assert "send fewer texts" in done.error
        assert engine.run.call_count == 32, "each run gives just over 2 MiB"


def test_rows_of_any_rank_survive() -> None:
    rows = [[np.array(7), np.ones((1, length, 2)), np.arange(length)] for length in (3, 0, 1)]
    for found, row in zip(split_rows(join_rows(rows)), rows, strict=True):
        for tensor, expected in zip(found, row, strict=True):
            np.testing.assert_array_equal(tensor, expected, strict=True)


@pytest.mark.parametrize("shape", [(1, 2, 1, 1), (1, 9, 1, 1), (0, *[2**31 - 1] * 3)])
def test_a_layout_that_does_not_fit_is_refused(shape: tuple[int, ...]) -> None:
    with pytest.raises(InvalidTensor, match="layout"):
        split_rows([np.arange(4), np.int32([[(1, 4, 1, 1)], [shape]])])
