"""Writes the ONNX files of one variant of a model, such as fp32 or int8, into the model's folder.

The graph is cut into stages. A segment is the stages [start, stop), perhaps with the head that
computes an exit's prediction. A node may have to run any segment, so `write_segments` writes a file
for each, and one shared file with the large weights. `write_whole` is for a graph that cannot be
cut. Both return the variant's entry for the manifest, with times of 0 that measure.py replaces
later.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
import onnx
from onnx import helper
from safetensors import SafetensorError
from safetensors.numpy import save_file

from drlctl.runtime.artifacts.manifest import (
    WEIGHTS_NAME,
    SegmentFile,
    StoredFile,
    VariantInfo,
    name_segment,
    store,
)
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.graph.batch_axis import enable_batches
from drlctl.runtime.models.graph.staged_graph import (
    IR_VERSION,
    StagedGraph,
    list_all_segments,
    strip_metadata,
)
from drlctl.runtime.models.graph.weights import detach_weights, list_detached_names

Specs = tuple[TensorSpec, ...]


class WrittenVariant(NamedTuple):
    """A variant whose times and accuracies are not yet measured."""

    info: VariantInfo
    exit_ends: tuple[int, ...]
    unbatched: str
    """Why the whole network cannot compute several requests at once; empty if it can."""


def write_segments(
    graph: StagedGraph, inputs: Specs, directory: Path, name: str, base: VariantInfo | None = None
) -> WrittenVariant:
    """Write all segments of a variant, in place of earlier files.

    `inputs`: the tensors of a typical request.

    `base`: the same graph at another resolution. Its weights file is shared, and its trials of
    batches are not repeated.
    """
    shutil.rmtree(directory / name, ignore_errors=True)
    thin, arrays = detach_weights(graph)  # `thin` only refers to its large weights
    segments: dict[str, SegmentFile] = {}
    reasons = {}
    for start, stop, exit in sorted(
        thin.list_segments(), key=lambda segment: segment[1] - segment[0]
    ):
        key = name_segment(start, stop, exit)
        parts = [name_segment(stage, stage + 1) for stage in range(start, stop)]
        if exit is not None:
            parts.append(name_segment(stop, stop, exit))
        tried = base.segments if base else segments
        is_tried = all(part in tried and tried[part].any_batch for part in parts)
        segment, reasons[key] = enable_batches(
            thin.extract(start, stop, exit),
            thin.get_specs(start),
            thin.ranks,
            arrays,
            is_tried=is_tried,
        )
        segments[key] = _write_graph(
            segment, directory, f"{name}/{key}.onnx", any_batch=not reasons[key]
        )

    weights = base.weights if base else None
    if arrays and not (
        base and arrays.keys() <= {name for file in base.segments.values() for name in file.weights}
    ):
        weights = _write_weights(arrays, directory, f"{name}/{WEIGHTS_NAME}")

    info = VariantInfo(
        cuts=(inputs, *(graph.get_specs(cut) for cut in range(1, graph.num_stages + 1))),
        varying=thin.is_varying,
        segments=segments,
        weights=weights,
        outputs=graph.get_output_specs(),
        stage_reference_s=(0.0,) * graph.num_stages,
        head_reference_s=(0.0,) * len(graph.exit_ends),
        accuracy={},
        size_bytes=graph.size_bytes,
    )
    return WrittenVariant(
        info, graph.exit_ends, reasons[name_segment(0, graph.num_stages, len(graph.exit_ends) - 1)]
    )


def write_whole(
    model: onnx.ModelProto,
    inputs: Specs,
    outputs: Specs,
    directory: Path,
    name: str,
    *,
    exit_ends: tuple[int, ...] = (1,),
    may_batch: bool = False,
) -> WrittenVariant:
    """Write an uncut model as the first stage.

    `inputs`, `outputs`: the tensors of a typical request.

    Further stages and all heads pass its outputs on. So it fits the stages of any model, and only
    cut 0 carries the input.
    `may_batch`: whether to allow batches if they pass the checks of batch_axis.py.
    """
    shutil.rmtree(directory / name, ignore_errors=True)
    unbatched = "its outputs cannot be compared"
    if may_batch:
        try:
            model, unbatched = enable_batches(model, inputs, ranks={})
        # onnx may fail in any way on a graph that cannot be cut.
        except Exception as exc:  # noqa: BLE001
            unbatched = f"its graph cannot be checked: {exc}"

    strip_metadata(model.graph)
    whole = _write_graph(model, directory, f"{name}/whole.onnx", any_batch=not unbatched)
    head = _write_graph(_make_passthrough(outputs), directory, f"{name}/head.onnx", any_batch=False)
    info = VariantInfo(
        cuts=(inputs, *[outputs] * exit_ends[-1]),
        varying=True,
        segments={
            name_segment(start, stop, exit): head if start else whole
            for start, stop, exit in list_all_segments(exit_ends)
        },
        outputs=(outputs,) * len(exit_ends),
        stage_reference_s=(0.0,) * exit_ends[-1],
        head_reference_s=(0.0,) * len(exit_ends),
        accuracy={},
        size_bytes=whole.num_bytes,
    )
    return WrittenVariant(info, exit_ends, unbatched)


def _write_graph(
    segment: onnx.ModelProto, directory: Path, path: str, *, any_batch: bool
) -> SegmentFile:
    """Write the file of a segment."""
    stored = store(directory, path, segment.SerializeToString(deterministic=True))
    return SegmentFile(
        **msgspec.structs.asdict(stored), weights=list_detached_names(segment), any_batch=any_batch
    )


def _write_weights(arrays: dict[str, np.ndarray], directory: Path, path: str) -> StoredFile:
    """Write the file of a variant's weights, without a copy of it in memory. Raises OSError."""
    try:
        save_file(arrays, directory / path)
    except SafetensorError as exc:
        raise OSError(f"cannot write {directory / path}: {exc}") from exc
    with (directory / path).open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        return StoredFile(path=path, sha256=digest, num_bytes=file.tell())


def _make_passthrough(specs: Sequence[TensorSpec]) -> onnx.ModelProto:
    """A model that returns its inputs, which have these types and any shapes."""
    types = [helper.np_dtype_to_tensor_dtype(np.dtype(spec.dtype)) for spec in specs]
    inputs, outputs = (
        [helper.make_tensor_value_info(f"{side}{n}", kind, None) for n, kind in enumerate(types)]
        for side in ("in", "out")
    )
    nodes = [
        helper.make_node("Identity", [one.name], [other.name])
        for one, other in zip(inputs, outputs, strict=True)
    ]
    return helper.make_model(
        helper.make_graph(nodes, "head", inputs, outputs),
        opset_imports=[helper.make_opsetid("", 13)],
        ir_version=IR_VERSION,
    )
