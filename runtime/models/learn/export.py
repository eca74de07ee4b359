"""Export of torch networks to ONNX, and tracing of their operators."""

from __future__ import annotations

import dataclasses
import logging
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import onnx
import torch
from torch import fx, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.models.graph.backbone import mark_as_one_prediction
from drlctl.runtime.models.graph.untouched import Untouched

OPSET = 18
"""ONNX operator set that torch's exporter writes without a conversion."""


Example = torch.Tensor | Sequence[torch.Tensor]
"""An example input of a network: one tensor, or one tensor for each of several inputs."""


class KeywordInputs(nn.Module):
    """A wrapper that takes all inputs by position.

    It passes the last ones to the network as the keyword arguments `names`.
    """

    def __init__(self, network: nn.Module, names: Sequence[str]) -> None:
        super().__init__()
        self.network = network
        self.names = tuple(names)

    def forward(self, *inputs: torch.Tensor) -> Any:
        """Call the network."""
        first = len(inputs) - len(self.names)
        return self.network(*inputs[:first], **dict(zip(self.names, inputs[first:], strict=True)))


class _ListedPrediction(nn.Module):
    """A wrapper that flattens a network's output, such as a dictionary, into a tuple of tensors."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, *inputs: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return tuple(name_tensors(self.network(*inputs)).values())


def name_tensors(prediction: Any, name: str = "") -> dict[str, torch.Tensor]:
    """The tensors of a network's prediction, by name: "logits", "boxes", "hidden_states.0".

    Numbers and None are left out.

    The prediction has dictionaries, dataclasses, lists and tuples. Raises InvalidModel for anything
    else, such as an object with methods.
    """
    if isinstance(prediction, torch.Tensor):
        return {name or "output": prediction}
    if prediction is None or isinstance(prediction, bool | int | float | str):
        return {}
    if dataclasses.is_dataclass(prediction) and not isinstance(prediction, Mapping):
        prediction = {
            field.name: getattr(prediction, field.name) for field in dataclasses.fields(prediction)
        }
    if isinstance(prediction, Sequence):
        prediction = {str(index): value for index, value in enumerate(prediction)}
    if not isinstance(prediction, Mapping):
        raise InvalidModel(
            "a network must return tensors, or a dictionary, dataclass, list or tuple of them; got"
            f" {type(prediction).__name__}"
        )

    parts = [
        name_tensors(value, f"{name}.{key}" if name else str(key))
        for key, value in prediction.items()
    ]
    return {key: tensor for part in parts for key, tensor in part.items()}


def is_listed(prediction: Any) -> bool:
    """Whether the prediction is a tensor, or a list or tuple of tensors.

    Such a list may hold the logits of several exits.
    """
    return isinstance(prediction, torch.Tensor) or (
        isinstance(prediction, list | tuple)
        and all(isinstance(each, torch.Tensor) for each in prediction)
    )


def export_graph(
    network: nn.Module,
    example: Example,
    input_names: Sequence[str] = ("input",),
    *,
    keeps_names: bool = True,
    is_varying: bool = False,
) -> onnx.ModelProto:
    """Export a network with one example to a graph with inferred shapes.

    The network is switched to evaluation mode. A list of tensors may be the logits of several exits
    (`find_exit_outputs` in backbone.py). A dictionary, dataclass or nested list is one prediction,
    and the graph's outputs get the names of its tensors.
    `keeps_names`: if false, these names get the prefix "answer.", because one such as `mean` can
    collide with an inner tensor's.
    `is_varying`: the first two axes of each input may have any length, unless the network's code
    fixes it. torch's exporter folds batch normalisation into the convolution before it.
    Raises InvalidModel if the network fails on the example, returns something else, or cannot be
    exported.
    """
    inputs = (example,) if isinstance(example, torch.Tensor) else tuple(example)
    prediction = check_outputs(network.eval(), example)
    listed = is_listed(prediction)
    if listed:
        names = None
    else:
        names = [name if keeps_names else f"answer.{name}" for name in name_tensors(prediction)]

    exported = network if listed else _ListedPrediction(network).eval()
    shapes = None
    if is_varying:
        # The exporter fixes every axis of length 1.
        inputs = tuple(torch.cat([tensor, tensor]) for tensor in inputs)
        # `_ListedPrediction.forward` has the one parameter `*inputs`, so the shapes are nested
        # alike for any network.
        shapes = (
            tuple(
                dict.fromkeys(range(tensor.ndim)[:2], torch.export.Dim.AUTO) for tensor in inputs
            ),
        )
        exported = _ListedPrediction(network).eval()

    try:
        # Others lay out masked attention differently than the exported operators.
        with _mute_exporter(), sdpa_kernel(SDPBackend.MATH):
            program = torch.onnx.export(
                exported,
                inputs,
                dynamo=True,
                verbose=False,
                opset_version=OPSET,
                input_names=list(input_names),
                output_names=names,
                dynamic_shapes=shapes,
            )
        assert program is not None
        model = onnx.shape_inference.infer_shapes(program.model_proto, strict_mode=True)
    except (torch.onnx.OnnxExporterError, onnx.shape_inference.InferenceError) as exc:
        raise InvalidModel(
            f"{type(network).__name__} cannot be exported to ONNX: {_describe_cause(exc)};"
            " torch.export must be able to trace its forward method, which must have no branches"
            " or loops that depend on values"
        ) from exc

    if names is not None and len(names) > 1:
        mark_as_one_prediction(model.graph)
    return model


def check_outputs(network: nn.Module, example: Example) -> Any:
    """The network's prediction for the example.

    Raises InvalidModel if it fails, or if the prediction has no tensors.
    """
    inputs = (example,) if isinstance(example, torch.Tensor) else tuple(example)
    shapes = ", ".join(
        f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}" for tensor in inputs
    )
    try:
        with torch.no_grad():
            prediction = network(*inputs)
    except Exception as exc:
        if isinstance(exc, TypeError):
            advice = "; a network with several inputs needs all, like --input 1x8,mask=1x8"
        else:
            advice = ""
        failure = f"{type(exc).__name__}: {_get_first_line(exc)}{advice}"
        raise InvalidModel(
            f"{type(network).__name__} fails on an input of {shapes}: {failure}"
        ) from exc

    if not name_tensors(prediction):
        raise InvalidModel(
            f"{type(network).__name__} must return tensors, got {type(prediction).__name__} without"
            " any"
        )
    return prediction


def wrap_torch_module(network: nn.Module) -> Untouched:
    """Wrap a PyTorch module as a function from numpy inputs to named numpy outputs.

    The module is switched to evaluation mode.
    """

    def run(tensors: Sequence[np.ndarray]) -> dict[str, np.ndarray]:
        # Copies, which the network may change.
        prediction = check_outputs(network, [torch.tensor(tensor) for tensor in tensors])
        return {name: tensor.numpy(force=True) for name, tensor in name_tensors(prediction).items()}

    network.eval()
    return run


def _describe_cause(exc: BaseException) -> str:
    """The first line of the original error, without the long texts that torch's exporter adds."""
    while exc.__cause__ is not None:
        exc = exc.__cause__
    return f"{type(exc).__name__}: {_get_first_line(exc)}"


def _get_first_line(exc: BaseException) -> str:
    return next((line.strip() for line in str(exc).splitlines() if line.strip()), "no message")


@contextmanager
def _mute_exporter() -> Iterator[None]:
    """Suppress some warnings of the exporter in torch 2.13.

    They are about a missing torchvision, constants that stay, a deprecated name, and LSTM weights.
    """
    logs = [
        logging.getLogger(name)
        for name in (
            "torch.onnx._internal.exporter._registration",
            "onnxscript.optimizer._constant_folding",
        )
    ]
    levels = [log.level for log in logs]
    for log in logs:
        log.setLevel(logging.ERROR)

    try:
        with warnings.catch_warnings():
            warnings.filterwarnings(
                "ignore", message=r".*isinstance\(treespec, LeafSpec\)", category=FutureWarning
            )
            warnings.filterwarnings(
                "ignore",
                message=r"The tensor attributes .*_flat_weights.* were assigned",
                category=UserWarning,
            )
            yield
    finally:
        for log, level in zip(logs, levels, strict=True):
            log.setLevel(level)


# ----------------------------------------------------------------
# Tracing that keeps the difference between training and evaluation mode.
#
# Tracing replaces `self.training` in `forward` by a constant, for example in
# `F.dropout(x, p, self.training)`. So the network is traced in both modes. Arguments that differ
# only by such a constant are replaced by the output of a TrainingMode submodule.

MODE = "training_mode"
"""Name of the TrainingMode submodule."""


class Untraceable(InvalidConfig):
    """torch.fx cannot follow the forward method of a network."""


class TrainingMode(nn.Module):
    """A submodule that returns whether the network is in training mode."""

    def forward(self) -> bool:
        """The mode of this submodule, which `train` and `eval` of the network set."""
        return self.training


def trace(module: nn.Module) -> fx.GraphModule:
    """Trace a module to a graph that shares its submodules and is in the same mode.

    Raises Untraceable if it cannot be traced, or if its operations in training and evaluation
    differ.
    """
    name = type(module).__name__
    modes = [(each, each.training) for each in module.modules()]
    try:
        training = fx.symbolic_trace(module.train())
        evaluation = fx.symbolic_trace(module.eval())
    except (ValueError, TypeError, RuntimeError) as exc:
        raise Untraceable(
            f"{name} cannot be traced: {exc}; its forward pass must not depend on values"
        ) from exc
    finally:
        for each, mode in modes:
            each.training = mode

    nodes = list(evaluation.graph.nodes)
    others = list(training.graph.nodes)
    found = [_compare_nodes(node, other) for node, other in zip(nodes, others, strict=False)]
    if len(nodes) != len(others) or None in found:
        raise Untraceable(
            f"{name} has other operations in training than in evaluation, but to add exits its"
            " forward method must not branch on self.training; use modules such as"
            " torch.nn.Dropout, or give the network exits of its own"
        )

    _read_mode(
        evaluation,
        [
            (node, place)
            for node, places in zip(nodes, found, strict=True)
            for place in places or ()
        ],
    )
    evaluation.train(module.training)
    return evaluation


def _compare_nodes(node: fx.Node, other: fx.Node) -> list[int | str] | None:
    """Arguments, by position or name, that are False in evaluation and True in training.

    The result is None if the nodes differ otherwise.
    """
    if (node.op, node.target, len(node.args), list(node.kwargs)) != (
        other.op,
        other.target,
        len(other.args),
        list(other.kwargs),
    ):
        return None

    pairs: list[tuple[int | str, tuple[Any, Any]]] = [
        *enumerate(zip(node.args, other.args, strict=True)),
        *((name, (node.kwargs[name], other.kwargs[name])) for name in node.kwargs),
    ]
    places: list[int | str] = []
    for place, (ours, theirs) in pairs:
        if ours is False and theirs is True:
            places.append(place)
        elif str(ours) != str(theirs):
            return None
    return places


def _read_mode(traced: fx.GraphModule, places: list[tuple[fx.Node, int | str]]) -> None:
    """Replace these arguments by the output of a TrainingMode submodule."""
    if not places:
        return
    traced.add_submodule(MODE, TrainingMode())
    with traced.graph.inserting_before(next(iter(traced.graph.nodes))):
        mode = traced.graph.call_module(MODE)

    for node, place in places:
        if isinstance(place, int):
            node.update_arg(place, mode)
        else:
            node.update_kwarg(place, mode)
    traced.recompile()
