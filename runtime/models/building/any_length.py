"""The check that a text network's export for any length answers like its module.

The exporter follows only the branches that its example takes, and the graph does not refuse the
lengths that need others.
"""

from __future__ import annotations

import re

import numpy as np
import onnx

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.inference.deviation import TOLERANCE, Tensors, measure_deviation
from drlctl.runtime.models.graph.untouched import Untouched, wrap_onnx_model


def check_lengths(model: onnx.ModelProto, module: Untouched, example: Tensors) -> None:
    """Check that graph and module agree on inputs of other lengths than the example's [1, T].

    Raises InvalidModel unless they give the same prediction, or both fail. The lengths are the
    shortest ones, some near T, and the first beyond each limit below 10,000 that the exporter has
    noted, as in `VR[2, 512]`.
    """
    graph = wrap_onnx_model(model)
    shape = example[0].shape
    typical = shape[1]
    limits = re.findall(r"VR\[\d+, (\d{1,4})\]", str(model.graph.metadata_props))
    for length in sorted(
        {1, 2, typical, typical + 1, 2 * typical, *(int(limit) + 1 for limit in limits)}
    ):
        inputs = [
            np.resize(tensor, (1, length)) if tensor.shape == shape else tensor
            for tensor in example
        ]
        if (
            measure_deviation(_try_inputs(graph, inputs), _try_inputs(module, inputs)).relative
            > TOLERANCE
        ):
            raise InvalidModel(f"its export answers differently for {length} tokens")


def _try_inputs(network: Untouched, inputs: Tensors) -> Tensors:
    """The outputs; none if the network fails."""
    try:
        return list(network(inputs).values())
    except InvalidModel:
        return []
