"""Operators that turn the vectors of a text's tokens into one embedding.

Source: the modules `Pooling` and `Normalize` of sentence-transformers 6.3. The operators mean the
same in every opset from 11 on, so they can follow a user's graph without a conversion.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import onnx

from drlctl.runtime.models.graph.untouched import Untouched, wrap_onnx_model

EMBEDDING = "sentence_embedding"
MASK = "attention_mask"

STEPS = {
    "cls": "weights = Hardmax<axis=2>(mask)  pooled = MatMul(weights, vectors)",
    "lasttoken": "weights = Hardmax<axis=2>(counts)  pooled = MatMul(weights, vectors)",
    "mean": "weights = LpNormalization<p=1>(mask)  pooled = MatMul(weights, vectors)",
    "mean_sqrt_len": "weights = LpNormalization<p=2>(mask)  pooled = MatMul(weights, vectors)",
    "weightedmean": (
        "ranks = Mul(counts, mask)  weights = LpNormalization<p=1>(ranks)  pooled ="
        " MatMul(weights, vectors)"
    ),
    "max": (
        "rows = Transpose<perm=[0,2,1]>(vectors)  penalty = Log(mask)  kept = Add(rows, penalty)"
        "  pooled = GlobalMaxPool(kept)"
    ),
}
"""Mode -> operators on `vectors` [N, T, D], `mask` [N, 1, T] and its running sum `counts`.

Hardmax marks the first largest value.
"""


def _make_head(pooling: Sequence[str], inputs: Sequence[str]) -> tuple[onnx.ModelProto, int]:
    """Make the graph that pools the tokens' vectors into the embedding.

    Returns the graph, and the index of the network's input that it takes too. That input is the
    attention mask. Without a mask it is the first input, and all its tokens count.
    """
    mode, *normalise = pooling
    index = 0
    counted = "same = Equal(given, given)  counted = Cast<to=1>(same)"
    if MASK in inputs:
        index = inputs.index(MASK)
        counted = "counted = Cast<to=1>(given)"

    text = f"""<ir_version: 8, opset_import: ["": 13]>
    pooling (float[?,?,?] tokens, int64[?,?] given) => (float[?,?] embedding) {{
        vectors = Cast<to=1>(tokens)
        {counted}
        shape = Constant<value=int64[3] {{0, 1, -1}}>()
        mask = Reshape(counted, shape)
        axis = Constant<value=int64 {{2}}>()
        counts = CumSum(mask, axis)
        {STEPS[mode]}
        flat = Flatten(pooled)
        embedding = {"LpNormalization" if normalise else "Identity"}(flat)
    }}"""
    return onnx.compose.add_prefix(onnx.parser.parse_model(text), "drlctl.pooling."), index


def append_pooling(graph: onnx.GraphProto, pooling: Sequence[str]) -> None:
    """Add the output EMBEDDING, float32 [N, D], to a graph.

    The graph's first output must have the tokens' vectors [N, T, D]. `pooling` is a key of STEPS,
    followed by "Normalize" if the embedding gets the length 1.
    """
    inputs = [value.name for value in graph.input]
    model, index = _make_head(pooling, inputs)
    head = model.graph
    for name, value in zip((graph.output[0].name, inputs[index]), head.input, strict=True):
        graph.node.add(op_type="Identity", input=[name], output=[value.name])
    head.node[-1].output[0] = head.output[0].name = EMBEDDING
    graph.node.extend(head.node)
    graph.output.extend(head.output)


def pool_predictions(
    network: Untouched, pooling: Sequence[str], inputs: Sequence[str]
) -> Untouched:
    """The network with the extra output EMBEDDING; unchanged if `pooling` is empty.

    `inputs`: the names of its inputs.
    """
    if not pooling:
        return network
    head, index = _make_head(pooling, inputs)
    pool = wrap_onnx_model(head)

    def run(tensors: Sequence[np.ndarray]) -> dict[str, np.ndarray]:
        outputs = network(tensors)
        tokens, *_ = outputs.values()
        [outputs[EMBEDDING]] = pool([tokens, tensors[index].astype(np.int64)]).values()
        return outputs

    return run
