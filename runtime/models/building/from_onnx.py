"""Build the model of a user's ONNX file. This needs no torch."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from drlctl.runtime.host.progress import Progress
from drlctl.runtime.models.building.builder import Exported, Original, make_converter, write_model
from drlctl.runtime.models.datasets.sample import examples_of
from drlctl.runtime.models.graph.onnx_file import measure_graph, parse_graph, replace_maps
from drlctl.runtime.models.graph.untouched import wrap_onnx_model
from drlctl.runtime.models.spec.variant_names import DENSE

if TYPE_CHECKING:
    from drlctl.runtime.models.spec.zoo import ModelSpec


def build(spec: ModelSpec, file: Path, directory: Path, progress: Progress) -> None:
    """Write the model into an empty directory. Raises like `examples_of` and `write_model`."""
    progress("reading the data", 0.0)
    classes, splits = examples_of(spec)
    write_model(spec, _read_original(spec, file), classes, splits, directory, progress=progress)


def _read_original(spec: ModelSpec, file: Path) -> Original:
    model, content = parse_graph(file)
    untouched = wrap_onnx_model(model, content)
    forms = {DENSE: Exported(replace_maps(model), *measure_graph(model))}
    return Original(forms, untouched, make_converter(spec))
