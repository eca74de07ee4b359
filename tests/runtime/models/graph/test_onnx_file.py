"""Reading an ONNX file."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import onnx
import pytest

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.onnx_file import external_files, parse_graph, read_graph

GRAPH = '<ir_version: 8, opset_import: ["": 17]> net (float[2] x) => (float[2] y) { y = Relu(x) }'


@pytest.mark.parametrize("read", [read_graph, parse_graph, external_files])
def test_a_truncated_file_is_to_be_downloaded_again(
    read: Callable[[Path], object], tmp_path: Path
) -> None:
    whole = onnx.parser.parse_model(GRAPH).SerializeToString()
    path = tmp_path / "net.onnx"
    path.write_bytes(whole[: len(whole) // 2])

    with pytest.raises(InvalidModel, match=r"net\.onnx .* download or export it again"):
        read(path)
