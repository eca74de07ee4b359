"""Add early exits to a network without changing its code.

The network is traced to a graph of operators. A tensor is live after an operator if it is computed
and still needed. A classifier can branch off where exactly one tensor is live:

    x -> conv a -> relu b -> conv c -> add d -> conv e -> fc f
                       \\_______________/

    live after a: {a}, b: {b}, c: {b, c}, d: {d}, e: {e}
    places: b, d

Of several places without weights between them, only the last one counts, so that the activation is
included (b and not a). At least two layers with weights must follow, else the exit would be as deep
as the network's own classifier (so e is no place).
Source: Teerapittayanon, McDanel, Kung, "BranchyNet", ICPR 2016.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Any

import msgspec
import torch
from torch import fx, nn

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.graph.cut_points import spread
from drlctl.runtime.models.learn.counting import make_flop_counter
from drlctl.runtime.models.learn.export import trace
from drlctl.runtime.models.learn.train import use_seed
from drlctl.runtime.models.learn.transfer import mark_new


class ExitPlace(msgspec.Struct, frozen=True, kw_only=True):
    """A place where a classifier can branch off."""

    node: fx.Node
    """The operator whose output is the live tensor."""
    compute_fraction: float
    """Share of the network's FLOPs up to this place."""
    shape: tuple[int, ...]
    """Shape of the live tensor for the example."""


class ExitHead(nn.Module):
    """Global average pooling of feature maps, and a linear classifier."""

    def __init__(self, shape: Sequence[int], num_classes: int) -> None:
        super().__init__()
        self.pooled = tuple(range(2, len(shape)))
        self.classify = nn.Linear(shape[1], num_classes)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, F, ...] -> logits [N, num_classes]"""
        return self.classify(x.mean(self.pooled) if self.pooled else x)


def add_exits(
    module: nn.Module, example: torch.Tensor, count: int, seed: int = 0
) -> fx.GraphModule:
    """Add `count` early exits, spread evenly over the FLOPs.

    The result returns a list of logits, and shares the module's weights.

    `seed` initialises the weights of the new classifiers, which still need training.
    Raises InvalidConfig if the module cannot be traced, does not return one tensor of logits
    [N, num_classes], or has too few places.
    """
    traced, run = _trace(module, example)
    places = _list_places(traced.graph, run)
    chosen = [
        places[index] for index in spread([place.compute_fraction for place in places], count)
    ]
    logits = []
    with use_seed(seed):
        for number, place in enumerate(chosen):
            traced.add_submodule(
                f"exit_head_{number}", mark_new(ExitHead(place.shape, run.num_classes))
            )
            with traced.graph.inserting_after(place.node):
                logits.append(traced.graph.call_module(f"exit_head_{number}", (place.node,)))

    output = traced.graph.output_node()
    output.args = ([*logits, output.args[0]],)
    traced.recompile()
    return traced


class _Run(fx.Interpreter):
    """A run of an example that records the FLOPs and the result of each operator."""

    def __init__(self, module: fx.GraphModule) -> None:
        super().__init__(module)
        self.flops: dict[fx.Node, int] = {}
        self.tensors: dict[fx.Node, torch.Tensor] = {}
        self.num_classes = 0

    def run_node(self, n: fx.Node) -> Any:
        """Run one operator. Weights are not recorded as tensors."""
        with make_flop_counter(batch_norm=False) as counter:
            result = super().run_node(n)
        self.flops[n] = counter.get_total_flops()
        if isinstance(result, torch.Tensor) and n.op not in {"get_attr", "output"}:
            self.tensors[n] = result.detach()
        return result


def _trace(module: nn.Module, example: torch.Tensor) -> tuple[fx.GraphModule, _Run]:
    traced = trace(module)
    run = _Run(traced)
    training = module.training
    traced.eval()
    with torch.no_grad():
        logits = run.run(example)

    traced.train(training)
    if not isinstance(logits, torch.Tensor) or logits.dim() != 2:
        raise InvalidConfig(
            f"{type(module).__name__} must return one tensor of logits [N, num_classes] to be given"
            " exits"
        )

    run.num_classes = logits.shape[1]
    return traced, run


def _list_places(graph: fx.Graph, run: _Run) -> list[ExitPlace]:
    nodes = list(graph.nodes)
    order = {node: index for index, node in enumerate(nodes)}
    last_use = {node: max((order[user] for user in node.users), default=-1) for node in run.tensors}
    total = sum(run.flops.values())
    done = 0
    live = set[fx.Node]()
    alone = []
    for index, node in enumerate(nodes):
        done += run.flops[node]
        # This node's tensor joins the live ones, if it has one. Those without a later reader leave.
        live = {other for other in live | ({node} & run.tensors.keys()) if last_use[other] > index}
        num_later_layers = sum(run.flops[other] > 0 for other in nodes[index + 1 :])
        if live != {node} or done <= 0 or num_later_layers < 2:
            continue

        tensor = run.tensors[node]
        if tensor.dim() >= 2 and tensor.is_floating_point():
            alone.append(
                ExitPlace(node=node, compute_fraction=done / total, shape=tuple(tensor.shape))
            )

    # Of the places with the same FLOPs before them, take the last one with feature maps, or else
    # the last one.
    groups = groupby(alone, key=lambda place: place.compute_fraction)
    return [
        max(enumerate(group), key=lambda pair: (len(pair[1].shape) > 2, pair[0]))[1]
        for _, group in groups
    ]
