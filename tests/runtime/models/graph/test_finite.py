"""Tests of leaving out cuts with infinite values."""

from __future__ import annotations

import numpy as np
import onnx
import pytest
from onnx import numpy_helper

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.cut_points import find_cuts, keep_finite_cuts
from tests.support.models.graphs import SHAPE, GraphWriter

IMAGE = np.ones(SHAPE, np.float32)


def masked() -> onnx.ModelProto:
    """Convolution, ReLU, a mask of minus infinity, softmax, convolution and head."""
    writer = GraphWriter()
    mask = np.zeros(SHAPE, np.float32)
    mask[..., 3:] = -np.inf
    writer.weights.append(numpy_helper.from_array(mask, "mask"))
    soft = writer.add(
        "Softmax", writer.add("Add", writer.add("Relu", writer.conv("x")), "mask"), axis=3
    )
    return writer.model([writer.head(writer.conv(soft))])


def test_no_cut_between_a_mask_and_its_softmax() -> None:
    """Only the cut after the mask is left out."""
    model = masked()
    found = find_cuts(model.graph)
    kept = keep_finite_cuts(model, found, [IMAGE])
    assert [cut.position for cut in found if cut not in kept] == [3]


def test_where_an_exit_leaves_values_must_be_finite() -> None:
    """A network with NaN or infinity at a required cut is refused."""
    model = masked()
    with pytest.raises(InvalidModel, match="NaN or infinity"):
        keep_finite_cuts(model, find_cuts(model.graph), [np.full(SHAPE, np.nan, np.float32)])
