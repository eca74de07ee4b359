"""Find the partition points of a network without building it: for `drlctl models split`."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import asdict, replace

from drlctl.runtime.artifacts.examples import draw_examples
from drlctl.runtime.config.factories import import_from_here
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.building.builder import make_converter, prepare_graph
from drlctl.runtime.models.graph.cut_points import CutPoint
from drlctl.runtime.models.graph.onnx_file import measure_graph, read_graph, replace_maps
from drlctl.runtime.models.graph.partition import find_stages, stage_at
from drlctl.runtime.models.registry import find_spec
from drlctl.runtime.models.spec.options import ModelOptions, parse_inputs
from drlctl.runtime.models.spec.zoo import ModelSpec


class Cut(CutPoint, frozen=True, kw_only=True):
    """A place where a network can be cut."""

    flops_fraction: float
    """FLOPs before this cut, as a share of those between the first and the last cut."""
    stages: int | None
    """Number of stages before it, if it was chosen."""


class Split(msgspec.Struct, frozen=True, kw_only=True):
    """The partition points of a network."""

    target: str
    input: TensorSpec
    num_parameters: int
    exit_ends: tuple[int, ...]
    cuts: tuple[Cut, ...]
    """Every possible cut, from the input to the last exit's head."""


def split_network(target: str, shape: str, dtype: str, max_stages: int | None = None) -> Split:
    """Export an untrained network as for building, and find its partition points.

    `target`: a model, an ONNX file, or `package.module:factory`, also in the current folder.
    `shape`: "1x3x64x64", or "1x16,mask=1x16:int64" for several inputs. `max_stages`: default, those
    of the model.
    Raises InvalidModel for a factory that makes no network, or none that can be built; MissingExtra
    for a factory without torch.
    """
    import_from_here()
    spec = _make_split_spec(target, shape, dtype)
    inputs = make_converter(spec)(
        draw_examples(spec.inputs.values(), 1, np.random.default_rng(spec.fit.seed)).inputs(0)
    )
    if spec.graph is not None:
        model, _ = prepare_graph(spec, replace_maps(read_graph(Path(spec.graph))), inputs)
        num_parameters, _ = measure_graph(model)
    else:
        with needs_extra("train", f"splitting {target}"):
            from drlctl.runtime.models.building.from_torch import export_network
            from drlctl.runtime.models.learn.trained_network import make_untrained_network
        model, num_parameters, _ = export_network(
            spec, make_untrained_network(spec, 0, inputs), inputs
        )
        model = prepare_graph(spec, model, inputs)[0] if spec.is_untouched else model

    candidates, chosen = find_stages(
        model, spec.cuts, max_stages or max(spec.max_stages, len(model.graph.output)), inputs
    )
    ends = stage_at(model, chosen).exit_ends
    stages = {cut.position: number for number, cut in enumerate(chosen)}
    cuts = tuple(
        _make_cut(candidate, candidates[-1].flops, stages.get(candidate.position), ends)
        for candidate in candidates
    )
    return Split(
        target=target, input=spec.input, num_parameters=num_parameters, exit_ends=ends, cuts=cuts
    )


def _make_split_spec(target: str, shape: str, dtype: str) -> ModelSpec:
    """The specification of a model without its data, or one for a factory or an ONNX file."""
    if ":" in target and not Path(target).is_file():
        first, further = parse_inputs(shape, dtype)
        return ModelSpec(
            name="network", factory=target, input=first, further_inputs=further, variants=("fp32",)
        )

    given, further = parse_inputs(shape, dtype) if shape else (None, {})
    if Path(target).is_file():
        return add_spec(
            target,
            ModelOptions(
                name="network", shape=given.shape if given else (), further_inputs=further
            ),
        )

    known = find_spec(target)
    return replace(
        known,
        input=given or known.input,
        dataset=None,
        variants=("fp32",),
        flops_shares={},
        other_models={},
        student=None,
    )


def _make_cut(
    candidate: CutPoint, total_flops: int, stages: int | None, exit_ends: tuple[int, ...]
) -> Cut:
    cut = Cut(
        **asdict(candidate), flops_fraction=candidate.flops / max(1, total_flops), stages=stages
    )
    return replace(cut, exits=tuple(exit for exit, end in enumerate(exit_ends) if end == stages))
