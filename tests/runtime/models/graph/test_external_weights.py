"""A graph may read weights from its own folder, also in the hub's cache, and from nowhere else."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import helper, numpy_helper

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.onnx_file import read_graph

WEIGHTS = np.float32([1, 2, 3])


def make_graph(location: str, place: str = "initializer") -> bytes:
    """A model that adds the weights in a file to its input. `place`: what holds them."""
    model = onnx.parser.parse_model(
        '<ir_version: 8, opset_import: ["": 17, "own": 1]>'
        " net (float[3] x) => (float[3] y) { y = Add(x, w) }"
    )
    weights = numpy_helper.from_array(WEIGHTS, "w")
    onnx.external_data_helper.set_external_data(weights, location)
    weights.ClearField("raw_data")

    if place == "initializer":
        model.graph.initializer.append(weights)
    elif place == "sparse":
        indices = numpy_helper.from_array(np.arange(3))
        model.graph.sparse_initializer.append(helper.make_sparse_tensor(weights, indices, [3]))
    else:
        constant = helper.make_node("Constant", [], ["w"], value=weights)
        opsets = model.opset_import[:1]
        model.functions.append(helper.make_function("own", "Get", [], ["w"], [constant], opsets))
        model.graph.node.insert(0, helper.make_node("Get", [], ["w"], domain="own"))
    return model.SerializeToString()


def link(path: Path, target: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(os.path.relpath(target, path.parent))
    return path


def store(cache: Path, name: str, content: bytes, shared_folder: str = "") -> Path:
    """Put a file into a snapshot as huggingface_hub 2.9 does. Only large files are shared."""
    repository = cache / "models--me--net"
    blob = repository / "blobs" / f"etag-of-{name}"
    stored = cache / "blobs" / shared_folder / f"hash-of-{name}" if shared_folder else blob
    stored.parent.mkdir(parents=True, exist_ok=True)
    stored.write_bytes(content)
    if shared_folder:
        link(blob, stored)
    return link(repository / "snapshots" / "commit" / "onnx" / name, blob)


@pytest.mark.parametrize("graph_folder", ["", "1f"])
@pytest.mark.parametrize("weights_folder", ["", "c4"])
def test_weights_are_read_from_the_cache_of_the_hub(
    graph_folder: str, weights_folder: str, tmp_path: Path
) -> None:
    file = store(tmp_path, "net.onnx", make_graph("net.data"), graph_folder)
    store(tmp_path, "net.data", WEIGHTS.tobytes(), weights_folder)
    [weights] = read_graph(file).graph.initializer
    np.testing.assert_array_equal(numpy_helper.to_array(weights), WEIGHTS)


@pytest.mark.parametrize(
    "location", ["../../../../blobs/1f/hash-of-other", "{cache}/blobs/1f/hash-of-other", "link"]
)
def test_a_graph_in_the_cache_reads_no_other_files(location: str, tmp_path: Path) -> None:
    store(tmp_path, "other", WEIGHTS.tobytes(), "1f").unlink()
    file = store(tmp_path, "net.onnx", make_graph(location.format(cache=tmp_path)), "1f")
    (tmp_path / "private").write_bytes(WEIGHTS.tobytes())
    link(file.with_name("link"), tmp_path / "private")
    with pytest.raises(InvalidModel, match="not inside its folder"):
        read_graph(file)


@pytest.mark.parametrize("place", ["sparse", "function"])
def test_all_weights_come_from_the_folder_of_the_graph(place: str, tmp_path: Path) -> None:
    (tmp_path / "net.data").write_bytes(WEIGHTS.tobytes())
    (tmp_path / "net.onnx").write_bytes(make_graph("net.data", place))
    assert WEIGHTS.tobytes() in read_graph(tmp_path / "net.onnx").SerializeToString()

    (tmp_path / "net.onnx").write_bytes(make_graph("../net.data", place))
    with pytest.raises(InvalidModel, match="not inside its folder"):
        read_graph(tmp_path / "net.onnx")
