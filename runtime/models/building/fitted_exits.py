"""Early exits for a finished classifier, fitted to its own answers.  That needs neither labels nor torch, and the network does not change.

An exit is a logistic regression on the mean and the standard deviation of each channel at a cut.
Source: Alain and Bengio, "Understanding intermediate layers using linear classifier probes", ICLR workshop 2017.

builder.py uses an `ExitFitter` in this order: `fit`, then `keep_paying` unless the user asked for the exits, then `extend`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any, NamedTuple

import numpy as np
import onnx
from onnx import TensorProto, helper

from drlctl.runtime.artifacts.examples import Examples, sample_indices
from drlctl.runtime.artifacts.reading import PROBABILITIES, Reading
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.deviation import Tensors
from drlctl.runtime.inference.early_exit import calibrate_thresholds, compute_normalised_entropy, take_exits
from drlctl.runtime.models.building.measure import MAX_EARLY_EXIT_LOSS
from drlctl.runtime.models.graph.basics import append_node, find_channel_axis
from drlctl.runtime.models.graph.cut_points import find_cuts
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.graph.trial import open_trial_session

MAX_FITTED = 1000
"""Largest number of examples that fit or judge the exits."""
LEAST_SAVING, EXIT_COST = 0.15, 0.05
"""Exits are kept if they save LEAST_SAVING of the operations.  A second exit must save EXIT_COST more."""
DECAY, NUM_STEPS = 3e-3, 60
"""The weight of the squared norm in the loss, and the steps of L-BFGS."""
UNSEEN_LOGIT = -30.0
"""The logit of a class that the network has predicted for no example."""


class _Head(NamedTuple):
    weight: np.ndarray
    """[features, classes]"""
    bias: np.ndarray


class ExitFitter:
    """Fits exits to a graph with one output of class scores.  `convert` turns an example into its inputs.  Methods raise InvalidModel."""

    def __init__(self, graph: StagedGraph, reading: Reading, convert: Callable[[Tensors], Tensors]) -> None:
        self._graph = graph
        self._reading = reading
        self._convert = convert
        self._output, *others = graph.get_output_specs()[-1]
        if others or self._output.dtype != "float32":
            raise InvalidModel("the network must have one output of float32")
        flops = {cut.tensors: cut.flops for cut in find_cuts(graph.model.graph)}
        shares = {cut: flops.get(graph.cuts[cut], 0) / max(1, *flops.values()) for cut in range(1, graph.num_stages)}
        self.places = {cut: share for cut, share in shares.items() if 0 < share < 1 - EXIT_COST and self._find_features(cut)}
        """Each cut at which an exit can branch off -> the share of the operations before it."""
        self._heads: dict[int, _Head] = {}

    def fit(self, examples: Examples, cuts: Sequence[int]) -> None:
        """Fit an exit at each of these places."""
        if not cuts:
            raise InvalidModel("no partition point has suitable features")
        scores, *features = self._observe(examples, cuts)
        self._heads = {cut: _fit_head(values, scores) for cut, values in zip(cuts, features, strict=True)}

    def keep_paying(self, examples: Examples) -> str:
        """Keep the one or two exits that save most on other examples, and describe their gain.  Raises InvalidModel if it is small."""
        scores, *features = self._observe(examples, list(self._heads))
        if len(np.unique(scores.argmax(axis=1))) < 2:
            raise InvalidModel("the network gives all examples the same class")
        logits = {cut: values @ head.weight + head.bias for (cut, head), values in zip(self._heads.items(), features, strict=True)}
        gains = {}  # cuts with exits -> (saved share of the operations, share of the examples that leave early)
        for cuts in (*itertools.combinations(logits, 1), *itertools.combinations(logits, 2)):
            answers = np.stack([*(logits[cut] for cut in cuts), scores])  # [exits, N, classes], with the network's own exit last
            entropies = compute_normalised_entropy(answers)
            costs = [*(self.places[cut] for cut in cuts), 1.0]
            thresholds = calibrate_thresholds(entropies, answers.argmax(axis=2) == scores.argmax(axis=1), costs, MAX_EARLY_EXIT_LOSS)
            taken = take_exits(entropies, thresholds)  # [N], the exit of each example
            gains[cuts] = 1 - np.take(costs, taken).mean(), (taken < len(cuts)).mean()
        best = max(gains, key=lambda cuts: gains[cuts][0] - EXIT_COST * len(cuts))
        saving, leaving = gains[best]
        text = f"{leaving:.0%} of {len(scores)} examples can leave early, which saves {saving:.0%} of the operations"
        if saving < LEAST_SAVING:
            raise InvalidModel(f"only {text}")
        self._heads = {cut: self._heads[cut] for cut in best}
        return text

    def extend(self) -> StagedGraph:
        """The graph with the exits.  Their outputs have the shape and the meaning of the network's."""
        graph = self._graph
        model = deepcopy(graph.model)
        names = [self._append_head(model, cut) for cut in self._heads]
        for index, name in enumerate(names):
            model.graph.output.insert(index, helper.make_tensor_value_info(name, TensorProto.FLOAT, self._output.shape))
        outputs = [*([name] for name in names), *graph.exit_outputs]
        return StagedGraph(model, graph.cuts, outputs, [*self._heads, graph.num_stages], graph.declared)

    def _find_features(self, cut: int) -> tuple[str, tuple[int, ...]] | None:
        """The name and the shape of the largest tensor of features at a cut."""
        tensors = zip(self._graph.cuts[cut], self._graph.get_specs(cut), strict=True)
        found = [(name, spec.shape) for name, spec in tensors if spec.dtype == "float32" and len(spec.shape) > 1 and spec.shape[0] == 1]
        return max(found, key=lambda pair: math.prod(pair[1]), default=None)

    def _observe(self, examples: Examples, cuts: Sequence[int]) -> list[np.ndarray]:
        """The network's logits [N, classes], and then the features [N, F] at each cut."""
        model = deepcopy(self._graph.model)
        model.graph.output.extend(onnx.ValueInfoProto(name=self._append_pooling(model, cut)) for cut in cuts)
        session = open_trial_session(model)

        def run(index: int) -> Any:
            return session.run(None, dict(zip(self._graph.cuts[0], self._convert(examples.inputs(index)), strict=True)))

        rows = map_in_threads(run, sample_indices(len(examples.labels), MAX_FITTED).tolist())
        scores, *features = (np.stack(column).reshape(len(rows), -1) for column in zip(*rows, strict=True))
        return [self._reading.to_logits(scores), *features]

    def _append_pooling(self, model: onnx.ModelProto, cut: int) -> str:
        """Append nodes that reduce a cut's features to [N, F], and return the name of their output.  Flat features stay as they are."""
        tensor, shape = self._find_features(cut) or ("", ())
        axis = find_channel_axis(shape)
        if len(shape) == 2:
            return append_node(model, "Identity", tensor)
        if axis != 1:
            tensor = append_node(model, "Transpose", tensor, perm=[0, axis, *range(1, axis)])
        mean = append_node(model, "GlobalAveragePool", tensor)
        square = append_node(model, "GlobalAveragePool", append_node(model, "Mul", tensor, tensor))
        variance = append_node(model, "Relu", append_node(model, "Sub", square, append_node(model, "Mul", mean, mean)))
        return append_node(model, "Flatten", append_node(model, "Concat", mean, append_node(model, "Sqrt", variance), axis=1))

    def _append_head(self, model: onnx.ModelProto, cut: int) -> str:
        # A binary classifier has a single logit, which is the difference of the logits of its two classes.
        weights = [np.diff(array) if self._reading.is_binary else array for array in self._heads[cut]]
        scores = append_node(model, "Gemm", self._append_pooling(model, cut), *(array.astype(np.float32) for array in weights))
        if self._reading.scores == PROBABILITIES:
            scores = append_node(model, "Sigmoid" if self._reading.is_binary else "Softmax", scores)
        return append_node(model, "Reshape", scores, np.array([-1, *self._output.shape[1:]], np.int64))


def _fit_head(features: np.ndarray, scores: np.ndarray) -> _Head:
    """A classifier of features [N, F] that imitates the best class of the scores [N, classes]."""
    from scipy.optimize import minimize  # takes a second, which a build without data saves
    from scipy.special import log_softmax

    # Only the K classes that occur are fitted.  The parameters are [F + 1, K], with the bias in the last row.
    seen, labels = np.unique(scores.argmax(axis=1), return_inverse=True)
    targets = np.eye(len(seen), dtype=np.float32)[labels]
    mean = features.mean(axis=0)
    deviation = features.std(axis=0) + 1e-3 * features.std() + 1e-9
    scaled = np.pad((features - mean) / deviation, [(0, 0), (0, 1)], constant_values=1)  # the column of ones gives the bias

    def compute_loss(flat: np.ndarray) -> tuple[float, np.ndarray]:
        logs = log_softmax(scaled @ flat.astype(np.float32).reshape(-1, len(seen)), axis=1)
        gradient = scaled.T @ (np.exp(logs) - targets) / len(labels)
        return DECAY * flat @ flat - (logs * targets).sum() / len(labels), 2 * DECAY * flat + gradient.ravel()

    start = np.zeros(scaled.shape[1] * len(seen))
    fitted = minimize(compute_loss, start, jac=True, method="L-BFGS-B", options={"maxiter": NUM_STEPS}).x.reshape(-1, len(seen))
    head = _Head(np.zeros((len(mean), scores.shape[1])), np.full(scores.shape[1], UNSEEN_LOGIT))
    # The head gets raw features, so the standardisation is folded into its weights.
    head.weight[:, seen] = fitted[:-1] / deviation[:, None]
    head.bias[seen] = fitted[-1] - mean @ head.weight[:, seen]
    return head
