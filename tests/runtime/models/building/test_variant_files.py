"""Tests of the files of a variant."""

from __future__ import annotations

from pathlib import Path

import onnx

from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.building.variant_files import write_whole


def test_an_uncut_model_has_no_paths_of_its_exporter(tmp_path: Path) -> None:
    model = onnx.parser.parse_model(
        '<ir_version: 10, opset_import: ["": 17]> g (float[1] x) => (float[1] y) { y = Relu(x) }'
    )
    (node,) = model.graph.node
    node.doc_string = "/home/someone/net.py"
    node.metadata_props.add(key="pkg.torch.onnx.stack_trace", value="/home/someone/net.py")
    specs = (TensorSpec(shape=(1,), dtype="float32"),)
    write_whole(model, specs, specs, tmp_path, "fp32")
    assert b"someone" not in (tmp_path / "fp32/whole.onnx").read_bytes()
