"""Computes a request with several texts (runtime/artifacts/text_list.py).

Only texts with the same number of tokens share a run. Padding would waste time, and change the
results of networks that pool over all positions or ignore their attention mask.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

import numpy as np

from drlctl.runtime.artifacts.text_list import Rows, join_rows, split_rows
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.inference.batching import stack, unstack
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.predictions import omit_outputs
from drlctl.runtime.messages.common import OmittedOutputs
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES
from drlctl.runtime.transport.codecs.raw import make_tensor_spec

RUN_TOKENS = 512
"""The most tokens of several texts in one run. MiniLM gains nothing from more on a CPU."""

_Segment = tuple[str, int, int, int | None]
"""The variant, the first stage, the stage after the last, and the exit."""


def run_texts(
    engine: Engine, segment: _Segment, tensors: Sequence[np.ndarray], omitted: OmittedOutputs = ()
) -> list[np.ndarray]:
    """`Engine.run` for each text of a list. The result is a list too.

    An output for each token would take gigabytes for a long list. So the omitted outputs are
    dropped after each run, and InvalidTensor is raised once the others exceed a message.
    """
    rows = split_rows(tensors)
    outputs: dict[int, Sequence[np.ndarray]] = {}
    num_bytes = 0
    for group in _group_by_shape(rows):
        results = _run_together(engine, segment, [rows[index] for index in group])
        for index, result in zip(group, results, strict=True):
            outputs[index] = omit_outputs(result, omitted)
            num_bytes += sum(tensor.nbytes for tensor in outputs[index])

        if num_bytes > MAX_TENSOR_BYTES:
            raise InvalidTensor(
                f"the outputs of {len(outputs)} of the {len(rows)} texts have {num_bytes} bytes,"
                f" and one message carries at most {MAX_TENSOR_BYTES}; send fewer texts, or ask"
                " for fewer outputs"
            )
    return join_rows([outputs[index] for index in range(len(rows))])


def _group_by_shape(rows: Rows) -> Iterator[list[int]]:
    """The indices of the texts of each run."""
    by_shapes = defaultdict[object, list[int]](list)
    for index, row in enumerate(rows):
        by_shapes[tuple(tensor.shape for tensor in row)].append(index)

    for indices in by_shapes.values():
        size = max(1, RUN_TOKENS // max(1, rows[indices[0]][0].size))
        yield from (indices[start : start + size] for start in range(0, len(indices), size))


def _run_together(engine: Engine, segment: _Segment, rows: Rows) -> Rows:
    """The outputs of texts with equal shapes, from one run if the network takes a batch of them."""
    manifest = engine.manifest
    variant, start, _, _ = segment
    manifest.check_tensors(variant, start, tuple(map(make_tensor_spec, rows[0])))
    if start == 0 and manifest.any_batch(*segment):
        batch = stack(rows)
        if manifest.are_own_inputs(tuple(map(make_tensor_spec, batch))):
            return unstack(engine.run(*segment, batch), len(rows))
    return engine.run_batch(*segment, rows)
