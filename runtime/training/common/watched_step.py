"""One training step of a network, watched to learn what evaluation mode does not show.

In training mode, a network may return other outputs, run other layers, and write its buffers.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.messages import ModelFacts
from drlctl.runtime.models.learn.train import set_training_mode
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.layers import is_inside, order_layers
from drlctl.runtime.training.common.minibatches import seed_step_randomness
from drlctl.runtime.training.common.watched_pass import WatchedPass

SUM_TOLERANCE = 1e-3
"""Largest distance from 1 of a sum of probabilities. A softmax in float32 is far closer."""


class WatchedStep:
    """Takes the forward and backward pass of a step, and then restores the saved tensors."""

    def __init__(
        self, network: nn.Module, facts: ModelFacts, batch: torch.Tensor, name: str
    ) -> None:
        """The network must take `batch`, and return its own outputs. `name` is for errors.

        Raises InvalidModel if the step fails, or if no output of it is the served one.
        """
        self._network = network
        self._facts = facts
        before = {
            entry.path: (entry.tensor, entry.tensor._version, entry.tensor.detach().clone())
            for entry in flat.list_entries(network)
        }

        try:
            with seed_step_randomness(0, 0):
                self._serving = WatchedPass(network.eval(), batch)
                self._exits = [list(self._serving.outputs)[place] for place in facts.outputs]
                self._heads = self._serving.find_heads(
                    [self._serving.outputs[exit] for exit in self._exits]
                )
                set_training_mode(network)
                self._training = WatchedPass(network, batch)
                self._trained = self._match_outputs()
                """Name of an output in training mode -> whether it has probabilities."""
                scores = [self._training.outputs[output] for output in self._trained]
                torch.autograd.backward([values.sum() for values in scores])
        except Exception as exc:  # a user's network may raise anything
            reason = exc if isinstance(exc, InvalidModel) else f"{type(exc).__name__}: {exc}"
            raise InvalidModel(
                f"{name} fails in a training step, which runs it in training mode: {reason}"
            ) from exc

        self.changed = set[str]()
        """The saved tensors that the step has given other values. No optimiser has run."""
        self.written = set[str]()
        """Those that it has written or replaced, even with the same values."""
        for entry in flat.list_entries(network):
            tensor, version, values = before.get(entry.path, (None, 0, None))
            if values is None or values.shape != entry.tensor.shape:
                raise InvalidModel(
                    f"in training mode, {name} creates or resizes {entry.path}, which clients then"
                    " cannot average; give it a fixed size, or register it with persistent=False"
                )
            if not flat.is_same(entry.tensor, values):
                self.changed.add(entry.path)
            is_touched = entry.tensor is not tensor or entry.tensor._version != version
            if is_touched or entry.path in self.changed:
                self.written.add(entry.path)
                entry.tensor.data.copy_(values)
        network.zero_grad()

    @property
    def trained_outputs(self) -> tuple[tuple[int, bool], ...]:
        """For each output in the loss: its place in training mode, and if it has probabilities."""
        names = list(self._training.outputs)
        return tuple((names.index(name), is_soft) for name, is_soft in self._trained.items())

    @property
    def ignored_outputs(self) -> list[str]:
        """The outputs that train layers of their own, but do not serve, such as auxiliary heads."""
        trained = self._find_trained_parameters()
        return [
            name
            for name, output in self._training.outputs.items()
            if self._training.find_parameters(output) - trained
        ]

    def list_layers(self) -> list[str]:
        """The layers on the way to the prediction, in the order in which they run.

        Raises InvalidModel if a layer's place cannot be seen.
        """
        trained = self._find_trained_parameters()
        served = set(self._serving.used)
        used = [name for name in self._training.used if name in trained or name in served]
        if unseen := trained - set(used):
            raise InvalidModel(
                f"cannot see when {min(unseen)} runs, and so which layers are the lowest; freeze"
                " them in the factory with requires_grad_(False)"
            )

        # A step may skip layers at random. Each follows the one before it in evaluation mode.
        for index, name in enumerate(self._serving.used):
            if name not in used:
                used.insert(used.index(self._serving.used[index - 1]) + 1 if index else 0, name)

        early_heads = {head for heads in self._heads[:-1] for head in heads} - {*self._heads[-1]}
        main = self._serving.find_parameters(self._serving.outputs[self._exits[-1]])
        return [
            layer
            for layer in order_layers(self._network, used)
            if not any(is_inside(head, layer) for head in early_heads)
            or any(is_inside(name, layer) for name in main)
        ]

    def _find_trained_parameters(self) -> set[str]:
        outputs = (self._training.outputs[name] for name in self._trained)
        return set[str]().union(*map(self._training.find_parameters, outputs))

    def _match_outputs(self) -> dict[str, bool]:
        """The outputs in training mode that stand for the exits, and which have probabilities."""
        matched = {}
        for exit, heads in zip(self._exits, self._heads, strict=True):
            sources = self._serving.find_parameters(self._serving.outputs[exit])
            used = [name for name in self._serving.used if name in sources]
            last_layers = heads or used[-1:]

            # A network that serves the mean of several heads may return each of them in training.
            groups = [last_layers]
            if len(last_layers) > 1 and not self._list_candidates(exit, last_layers):
                groups = [[head] for head in last_layers]
            for group in groups:
                name = self._choose_output(exit, group, sources)
                matched[name] = self._has_probabilities(name, exit)
        return matched

    def _list_candidates(self, exit: str, last_layers: Sequence[str]) -> dict[str, set[str]]:
        """The outputs in training mode that come from these layers, with their parameters."""
        sources = {
            name: self._training.find_parameters(output)
            for name, output in self._training.outputs.items()
            if output.shape == self._serving.outputs[exit].shape and output.requires_grad
        }
        return {
            name: parameters
            for name, parameters in sources.items()
            if all(any(is_inside(one, layer) for one in parameters) for layer in last_layers)
        }

    def _choose_output(self, exit: str, last_layers: Sequence[str], sources: set[str]) -> str:
        """The output in training mode for one exit, whose parameters are `sources`."""
        outputs = self._training.outputs
        candidates = self._list_candidates(exit, last_layers)
        if not candidates:
            shapes = ", ".join(f"{name} {list(output.shape)}" for name, output in outputs.items())
            raise InvalidModel(
                f"expected scores {list(self._serving.outputs[exit].shape)} with a gradient for"
                f" {', '.join(last_layers) or 'its weights'}, got {shapes or 'no tensor'}; return"
                " the logits of the layer that serves"
            )

        # Best is one without further layers, then one with the exit's name, then one with logits.
        ranks = {
            name: (len(parameters - sources), name != exit, self._has_probabilities(name, exit))
            for name, parameters in candidates.items()
        }
        best, *equals = (name for name, rank in ranks.items() if rank == min(ranks.values()))
        for other in equals:
            if not torch.allclose(outputs[best].softmax(1), outputs[other].softmax(1)):
                raise InvalidModel(
                    f"its outputs {best} and {other} could both be the scores that it serves;"
                    " return only one, or a dictionary with the same key in both modes"
                )
        return best

    def _has_probabilities(self, name: str, exit: str) -> bool:
        """Whether an output in training mode has probabilities.

        If it ends as its exit does, the model's own setting says so.
        """
        scores = self._training.outputs[name]
        if ((scores < 0) | (scores > 1)).any():
            return False
        ending = _find_ending(self._training, name)
        if ending == _find_ending(self._serving, exit):
            return self._facts.has_softmax
        return bool(ending)


def _find_ending(watched: WatchedPass, name: str) -> str:
    """What has made probabilities of an output: `softmax`, `sigmoid`, or nothing that shows."""
    scores = watched.outputs[name]
    if (scores >= 0).all() and ((scores.sum(1) - 1).abs() < SUM_TOLERANCE).all():
        return "softmax"
    return "sigmoid" if watched.has_sigmoid(scores) else ""
