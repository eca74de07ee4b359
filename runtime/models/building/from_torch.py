"""Build the model of a PyTorch network: train and compress it if it is specified so, and export it.

Needs the `train` extra.

A form is the network as it is (DENSE) or a changed copy, such as a pruned one. Each form is
exported as one ONNX graph. `untouched` runs the DENSE network in PyTorch, so that the graphs can be
compared with it. `spec.is_untouched` says that nodes run a user's network as it is, with its own
inputs and without a training here.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import onnx
import torch
from msgspec.structs import replace
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.host.progress import Progress, scale_progress
from drlctl.runtime.inference.deviation import Tensors
from drlctl.runtime.models.building.any_length import check_lengths
from drlctl.runtime.models.building.builder import (
    Exported,
    Original,
    make_converter,
    plan_ordered_exits,
    stage_as_specified,
    write_model,
)
from drlctl.runtime.models.building.fitted_labels import (
    AGREEMENT,
    label_by_network,
    renumber_labels,
)
from drlctl.runtime.models.datasets.sample import SIZES, examples_of
from drlctl.runtime.models.folders import TRAINED_NAME
from drlctl.runtime.models.graph.onnx_file import read_tensor_type
from drlctl.runtime.models.graph.pooling import append_pooling, pool_predictions
from drlctl.runtime.models.learn.counting import count_flops, count_parameters
from drlctl.runtime.models.learn.export import export_graph, wrap_torch_module
from drlctl.runtime.models.learn.network_variants import check_forms, make_forms
from drlctl.runtime.models.learn.train import use_one_thread
from drlctl.runtime.models.learn.trained_network import make_untrained_network
from drlctl.runtime.models.quantise.graph_variants import VARIANTS, take_calibration_inputs
from drlctl.runtime.models.spec.variant_names import DENSE, parse_variant

if TYPE_CHECKING:
    from drlctl.runtime.models.spec.zoo import ModelSpec

NUM_TRIAL_IMAGES = 4
"""Number of images for the trial quantisation before the training."""
TRAINING_SHARE = 0.8
"""Training's share of the whole build, for the progress report."""


def build(spec: ModelSpec, directory: Path, progress: Progress) -> None:
    """Write the model into a new directory.

    If that has a file TRAINED_NAME, its weights take the place of a training.

    Raises InvalidModel for a network that cannot be exported, and like `examples_of` and
    `write_model`.
    """
    progress("reading the data", 0.0)
    classes, splits = examples_of(spec)
    # A training job made the weights, and its classes may differ from those of the data set.
    if spec.fitted_classes:
        spec, splits = _relabel_examples(spec, classes, splits)
        classes = spec.fitted_classes

    train = splits["train"]
    convert = make_converter(spec)
    inputs = convert(train.inputs(0))
    training_share = TRAINING_SHARE if spec.is_trained_here else 0.0
    with use_one_thread():
        if spec.is_trained_here:
            networks = make_forms(
                spec,
                len(classes),
                train,
                directory / TRAINED_NAME,
                scale_progress(progress, 0.0, training_share),
            )
        else:
            networks = {DENSE: make_untrained_network(spec, len(classes), inputs)}

        progress("exporting", training_share)
        untouched = pool_predictions(
            wrap_torch_module(networks[DENSE]), spec.pooling, list(spec.inputs)
        )
        forms = {}

        # The ids of tokens.
        if (
            spec.is_untouched
            and spec.input.dtype in ("int32", "int64")
            and len(spec.input.shape) == 2
        ):
            # Texts differ in length, so try an export for any length first. If that fails, the
            # export below fixes the length.
            try:
                form = export_network(spec, networks[DENSE], inputs, is_varying=True)
                check_lengths(form.model, untouched, inputs)
                spec = _adopt_shapes(spec, form.model.graph)
                forms = {DENSE: form}
            except InvalidModel as exc:
                spec = replace(
                    spec,
                    warnings=(
                        *spec.warnings,
                        f"it takes only inputs of length {spec.input.shape[1]}, because {exc}",
                    ),
                )

        forms = forms or {
            name: export_network(spec, network, inputs) for name, network in networks.items()
        }
        original = Original(forms, untouched, convert)
        write_model(
            spec,
            original,
            classes,
            splits,
            directory,
            progress=scale_progress(progress, training_share, 1.0),
        )


def _adopt_shapes(spec: ModelSpec, graph: onnx.GraphProto) -> ModelSpec:
    """The specification whose inputs and outputs have the variable axes of the graph."""
    # Of exits, which have one shape, the specification has only the last.
    outputs = zip(spec.own_outputs, graph.output, strict=False)
    return replace(
        spec,
        own_inputs=tuple(map(read_tensor_type, graph.input)),
        own_outputs=tuple(
            replace(read_tensor_type(value), name=own.name) for own, value in outputs
        ),
    )


def _relabel_examples(
    spec: ModelSpec, classes: tuple[str, ...], splits: dict[str, Examples]
) -> tuple[ModelSpec, dict[str, Examples]]:
    """Relabel the examples from the data set's `classes` to the training job's.

    A note says so if the network gave the labels.
    """
    if not spec.has_labels:
        return spec, splits
    if (same := renumber_labels(splits, classes, spec.fitted_classes)) is not None:
        return spec, same

    convert = make_converter(spec)
    network = wrap_torch_module(
        make_untrained_network(spec, len(spec.fitted_classes), convert(splits["train"].inputs(0)))
    )

    # A network that has exits, or is prepared for a training, returns its final logits last.
    output = spec.reading.outputs[0] if spec.is_untouched and not spec.has_exits else -1
    with use_one_thread():
        labelled = label_by_network(
            lambda inputs: list(network(convert(inputs)).values())[output], splits
        )
    return replace(spec, notes=tuple(dict.fromkeys((*spec.notes, AGREEMENT)))), labelled


def export_network(
    spec: ModelSpec, network: nn.Module, inputs: Tensors, *, is_varying: bool = False
) -> Exported:
    """The graph of a network, with its size. Raises InvalidModel like `export_graph`."""
    # Else a flatten is exported as a gather.
    network.to(memory_format=torch.contiguous_format)  # type: ignore[call-overload]
    tensors = [torch.tensor(each) for each in inputs]
    # A network may change its inputs.
    flops = count_flops(network, [tensor.clone() for tensor in tensors])
    model = export_graph(
        network,
        tensors,
        tuple(spec.inputs),
        keeps_names=not spec.is_untouched,
        is_varying=is_varying,
    )
    if spec.pooling:
        append_pooling(model.graph, spec.pooling)
    return Exported(model, count_parameters(network), flops)


def check_buildable(spec: ModelSpec) -> None:
    """Raise the errors that `build` would raise only after a training.

    The steps after the training are run on the untrained network and a few examples.
    """
    if not spec.is_trained_here:
        return
    classes, splits = examples_of(spec, dict.fromkeys(SIZES, NUM_TRIAL_IMAGES))
    inputs = splits["train"].inputs(0)
    with use_one_thread():
        network = make_untrained_network(spec, len(spec.fitted_classes or classes), inputs)
        model = export_network(spec, network, inputs).model
        check_forms(spec, network, torch.from_numpy(inputs[0]))

    graph = stage_as_specified(spec, model, inputs)
    exits = plan_ordered_exits(spec, graph, splits)
    for kind in sorted({parse_variant(name).graph for name in spec.variants}):
        staged = VARIANTS[kind](graph, take_calibration_inputs(splits["train"], NUM_TRIAL_IMAGES))
        if exits is not None:
            staged = exits.fitter.add_exits(staged, exits.cuts)
        for segment in staged.list_segments():
            staged.extract(*segment)
