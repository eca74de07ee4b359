"""Writes the variants of a model, and compares each with the untouched model.

The untouched model is the network before any cut or conversion.

A variant is one version of the model's graph: the exact one, or a lossy one such as int8. A cut is
a place where one node can hand the computation to the next. The comparison (comparison.py) gives a
difference for each cut, and one for the run without a cut (UNCUT).

builder.py calls `add_exact` first, which drops the cuts that change the prediction, or `add_whole`
for a graph that cannot be cut. Then it calls `add_lossy`, `add_resolution`, `add_other_model` or
`add_uncut` for each further variant, and `remove` for one that fails.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import onnx
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.artifacts.manifest import Manifest, VariantInput, write_manifest
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.inference.deviation import Deviation, combine_deviations
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.building.adapted_variants import adapt_other_model
from drlctl.runtime.models.building.comparison import UNCUT, Case, compare
from drlctl.runtime.models.building.variant_files import WrittenVariant, write_segments, write_whole
from drlctl.runtime.models.graph.onnx_file import measure_graph
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.spec.zoo import OtherModel
from drlctl.runtime.transport.codecs.raw import make_tensor_spec

EXACT = "fp32"
"""The variant that must answer like the untouched model."""
LOSSY_FACTOR, LOSSY_TOLERANCE = 3.0, 0.1
"""How much a variant other than the exact one may differ from the untouched model at a cut.

It may differ LOSSY_FACTOR times as much as without a cut, plus the relative difference
LOSSY_TOLERANCE. Its cuts change where values are rounded, so they cannot be exact.
"""


@dataclass
class CheckedVariants:
    """The variants of one model in its directory."""

    manifest: Manifest
    """The model's manifest, without variants."""
    directory: Path
    inputs: tuple[TensorSpec, ...]
    """The tensors of a typical request."""
    cases: Sequence[Case]
    """The requests and expected predictions that variants are compared with.

    It is empty if the model's predictions are random.
    """
    tolerance: float
    """Largest relative difference of the exact variant."""
    written: dict[str, WrittenVariant] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    """Notes for the user on why the model has or lacks cuts, exits, variants or batching."""
    head_notes: dict[str, str] = field(default_factory=dict)
    """Variant -> the rest of a sentence about its fitted head; empty if it has none."""

    def add_exact(self, graph: StagedGraph) -> StagedGraph:
        """Write the exact variant, and return its graph without cuts that change the prediction.

        Raises InvalidModel if the prediction differs even without cuts, or if no cut remains.
        """
        num_stages = graph.num_stages
        while True:
            differences = self._check(
                EXACT, write_segments(graph, self.inputs, self.directory, EXACT)
            )
            self._require_faithful(differences[UNCUT])
            failed = [
                cut
                for cut, difference in differences.items()
                if difference.relative > self.tolerance
            ]
            if not failed:
                break
            graph = graph.drop_cuts(failed)

        if graph.num_stages < num_stages:
            self.notes.append(
                f"{num_stages - graph.num_stages} of {num_stages} partition points change the"
                " output, and are dropped"
            )
        if reason := self.written[EXACT].unbatched:
            self.notes.append(f"no batches, because {reason}; nodes compute one request at a time")
        return graph

    def replace_exact(self, graph: StagedGraph, before: StagedGraph) -> None:
        """Write the exact variant again with further exits.

        On an error, restore the graph `before` and raise the error.
        """
        try:
            differences = self._check(
                EXACT, write_segments(graph, self.inputs, self.directory, EXACT)
            )
            self._require_faithful(combine_deviations(list(differences.values())))
        except Exception:
            self._check(EXACT, write_segments(before, self.inputs, self.directory, EXACT))
            raise

    def add_whole(self, model: onnx.ModelProto, outputs: Sequence[np.ndarray], reason: str) -> None:
        """Write the exact variant as one stage.

        `outputs`: a typical prediction. Raises InvalidModel if it differs.
        """
        specs = tuple(map(make_tensor_spec, outputs))
        written = write_whole(
            model, self.inputs, specs, self.directory, EXACT, may_batch=bool(self.cases)
        )
        self._require_faithful(self._check(EXACT, written)[UNCUT])
        missing = "partitioning, batches" if written.unbatched else "partitioning"
        self.notes.append(
            f"no {missing} or further variants, because {reason}; the model is offloaded as a whole"
        )

    def add_lossy(self, name: str, graph: StagedGraph) -> None:
        """Write another variant. Raises InvalidModel if it fails, or is much worse at a cut."""
        differences = self._check(name, write_segments(graph, self.inputs, self.directory, name))
        if error := combine_deviations(list(differences.values())).error:
            raise InvalidModel(f"it fails on an example: {error}")
        limit = LOSSY_FACTOR * differences[UNCUT].relative + LOSSY_TOLERANCE
        if failed := [
            cut for cut, difference in differences.items() if difference.relative > limit
        ]:
            raise InvalidModel(f"the partition points {failed} change its output")

    def add_resolution(
        self, name: str, base: str, graph: StagedGraph, preprocessing: VariantInput
    ) -> None:
        """Write the variant `base` at another resolution.

        The graph of `base` has already been checked at every cut.
        """
        written = write_segments(graph, self.inputs, self.directory, name, self.written[base].info)
        self._add_adapted(name, written, graph.model, preprocessing)

    def add_other_model(self, name: str, other: OtherModel, examples: Examples) -> None:
        """Write another model as a variant that is not cut. Raises like `adapt_other_model`."""
        manifest = attach_variants(self.manifest, self.written)
        self.add_uncut(name, *adapt_other_model(other, manifest, examples))

    def add_uncut(
        self, name: str, model: onnx.ModelProto, preprocessing: VariantInput | None
    ) -> None:
        """Write a graph with the full model's outputs as a variant that is not cut."""
        manifest = attach_variants(self.manifest, self.written)
        full = manifest.variants[EXACT]
        written = write_whole(
            model, self.inputs, full.outputs[-1], self.directory, name, exit_ends=manifest.exit_ends
        )
        self._add_adapted(
            name,
            written._replace(info=replace(written.info, varying=full.varying)),
            model,
            preprocessing,
        )

    def _add_adapted(
        self,
        name: str,
        written: WrittenVariant,
        model: onnx.ModelProto,
        preprocessing: VariantInput | None,
    ) -> None:
        num_parameters, flops = measure_graph(model)
        info = replace(
            written.info, preprocessing=preprocessing, num_parameters=num_parameters, flops=flops
        )
        self.written[name] = written._replace(info=info)

    def remove(self, name: str) -> None:
        """Remove a variant's files, if it has some."""
        self.written.pop(name, None)
        self.head_notes.pop(name, None)
        shutil.rmtree(self.directory / name, ignore_errors=True)

    def _check(self, name: str, written: WrittenVariant) -> dict[int, Deviation]:
        """Compare a variant as nodes load it, and note its largest difference."""
        write_manifest(attach_variants(self.manifest, {name: written}), self.directory)
        differences = compare(Engine(self.directory), name, self.cases)
        absolute = combine_deviations(list(differences.values())).absolute
        is_known = math.isfinite(absolute) and bool(self.cases)
        self.written[name] = written._replace(
            info=replace(written.info, largest_difference=absolute if is_known else None)
        )
        return differences

    def _require_faithful(self, difference: Deviation) -> None:
        if difference.error:
            raise InvalidModel(
                f"the converted graph fails where the original model does not: {difference.error}"
            )
        if difference.relative > self.tolerance:
            if math.isfinite(difference.absolute):
                size = f"by up to {difference.absolute:.3g}"
            else:
                size = "in their shapes or types"
            raise InvalidModel(
                f"the outputs of the converted graph differ from those of the original model {size}"
            )


def attach_variants(manifest: Manifest, variants: dict[str, WrittenVariant]) -> Manifest:
    """A manifest with these variants, and with their stages and exits."""
    exit_ends = next(iter(variants.values())).exit_ends
    infos = {name: written.info for name, written in variants.items()}
    return replace(manifest, variants=infos, exit_ends=exit_ends, num_stages=exit_ends[-1])
