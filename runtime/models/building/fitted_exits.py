"""Early exits for a finished classifier, fitted to its own predictions.

That needs neither labels nor torch, and the network does not change. An exit is a logistic
regression on the mean and the standard deviation of each channel at a partition point. Each variant
has other features there, so it gets exits of its own, which all imitate the full model.

Source: Alain and Bengio, "Understanding intermediate layers using linear classifier probes", ICLR
workshop 2017.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import NamedTuple

import numpy as np
import onnx
from onnx import TensorProto, helper

from drlctl.runtime.artifacts.examples import Examples, sample_indices
from drlctl.runtime.artifacts.losses import DEFAULT_AGREEMENT
from drlctl.runtime.artifacts.manifest import VariantInput
from drlctl.runtime.artifacts.reading import PROBABILITIES, Reading
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.inference.calibration import calibrate, compute_checks
from drlctl.runtime.inference.deviation import Tensors
from drlctl.runtime.models.building.features import append_pooling, find_features, observe_examples
from drlctl.runtime.models.graph.basics import append_node
from drlctl.runtime.models.graph.cut_points import find_cuts
from drlctl.runtime.models.graph.staged_graph import StagedGraph

MAX_FITTED = 1000
"""Largest number of examples that fit or judge the exits."""
LEAST_SAVING = 0.15
"""An exit is kept if a cascade through it saves this share of the operations."""
LAST_PLACE = 0.95
"""No exit branches off after this share of the operations."""
DECAY, NUM_STEPS = 3e-3, 60
"""The weight of the squared norm in the loss, and the steps of L-BFGS."""
UNSEEN_LOGIT = -30.0
"""The logit of a class that the network has predicted for no example."""


class _Head(NamedTuple):
    weight: np.ndarray
    """[features, K + 1] for the K classes that occur. The last column stands for all others."""
    bias: np.ndarray
    columns: np.ndarray
    """[classes] the column of each class."""

    def predict(self, features: np.ndarray) -> np.ndarray:
        logits: np.ndarray = (features @ self.weight + self.bias)[:, self.columns]
        return logits


class ExitFitter:
    """Fits exits to the variants of a graph with one output of class scores.

    Methods raise InvalidModel.
    """

    def __init__(
        self,
        exact: StagedGraph,
        reading: Reading,
        convert: Callable[[Tensors], Tensors],
        train: Examples,
    ) -> None:
        """`convert` turns an example into the inputs of `exact`."""
        self._exact = exact
        self._reading = reading
        self._convert = convert
        self._train = train
        self._output, *others = exact.get_output_specs()[-1]
        if others or self._output.dtype != "float32":
            raise InvalidModel("the network must have one output of float32")
        if not len(train.labels):
            raise InvalidModel(
                "all examples that could fit the exits are copies of those that test them; give"
                " more varied examples"
            )

        flops = {cut.tensors: cut.flops for cut in find_cuts(exact.model.graph)}
        shares = {
            cut: flops.get(exact.cuts[cut], 0) / max(1, *flops.values())
            for cut in range(1, exact.num_stages)
        }
        self.places = {
            cut: share
            for cut, share in shares.items()
            if 0 < share < LAST_PLACE and find_features(exact, cut)
        }
        """Each cut at which an exit can branch off -> the share of the operations before it."""
        self._logits: np.ndarray | None = None
        """The full model's, for the training examples."""
        self._exact_heads: dict[int, _Head] = {}

    def find_paying_cut(self, unseen: Examples) -> tuple[int, str]:
        """The cut whose exit saves most in a cascade, and a description of its gain.

        Raises InvalidModel if that is small.
        """
        cuts = self._require_places()
        heads = self._fit(self._exact, cuts, None)
        logits, *features = self._observe(self._exact, cuts, unseen, None)
        if len(np.unique(logits.argmax(axis=1))) < 2:
            raise InvalidModel("the network gives all examples the same class")

        passed = {
            cut: 1
            - calibrate(
                compute_checks(head.predict(values), logits), DEFAULT_AGREEMENT
            ).escalation_rate
            for cut, head, values in zip(cuts, heads, features, strict=True)
        }
        best = max(cuts, key=lambda cut: passed[cut] - self.places[cut])
        saving = max(0.0, passed[best] - self.places[best])
        text = (
            f"{passed[best]:.0%} of {len(logits)} examples can leave early at"
            f" {DEFAULT_AGREEMENT:.0%} agreement, which saves {saving:.0%} of the operations"
        )
        if saving < LEAST_SAVING:
            raise InvalidModel(f"only {text}")
        return best, text

    def add_exits(
        self, graph: StagedGraph, cuts: Sequence[int], preprocessing: VariantInput | None = None
    ) -> StagedGraph:
        """A variant's graph with exits at these cuts.

        Their outputs have the shape and the meaning of the network's.
        """
        self._require_places()
        model = deepcopy(graph.model)
        heads = self._fit(graph, cuts, preprocessing)
        names = [
            self._append_head(model, append_pooling(model, graph, cut), head)
            for cut, head in zip(cuts, heads, strict=True)
        ]
        for index, name in enumerate(names):
            model.graph.output.insert(
                index, helper.make_tensor_value_info(name, TensorProto.FLOAT, self._output.shape)
            )

        outputs = [*([name] for name in names), *graph.exit_outputs]
        return StagedGraph(model, graph.cuts, outputs, [*cuts, graph.num_stages], graph.declared)

    def _require_places(self) -> list[int]:
        if not self.places:
            raise InvalidModel("no partition point has suitable features")
        return list(self.places)

    def _fit(
        self, graph: StagedGraph, cuts: Sequence[int], preprocessing: VariantInput | None
    ) -> list[_Head]:
        if graph is self._exact and self._exact_heads.keys() >= set(cuts):
            return [self._exact_heads[cut] for cut in cuts]
        logits, *features = self._observe(graph, cuts, self._train, preprocessing)
        if self._logits is None:
            self._logits = (
                logits
                if graph is self._exact
                else self._observe(self._exact, (), self._train, None)[0]
            )

        heads = [_fit_head(values, self._logits) for values in features]
        if graph is self._exact:
            self._exact_heads.update(zip(cuts, heads, strict=True))
        return heads

    def _observe(
        self,
        graph: StagedGraph,
        cuts: Sequence[int],
        examples: Examples,
        preprocessing: VariantInput | None,
    ) -> list[np.ndarray]:
        """The logits of a graph's last exit [N, classes], then its features [N, F] at each cut."""
        model = deepcopy(graph.model)
        pooled = [append_pooling(model, graph, cut) for cut in cuts]
        rows = examples.select_rows(sample_indices(len(examples.labels), MAX_FITTED))
        scores, *features = observe_examples(
            model, [*graph.exit_outputs[-1], *pooled], rows, preprocessing or self._convert
        )
        return [self._reading.to_logits(scores), *features]

    def _append_head(self, model: onnx.ModelProto, features: str, head: _Head) -> str:
        # Its single logit is the difference of the logits of its two classes.
        if self._reading.is_binary:
            weights = [
                np.diff(array[..., head.columns]).astype(np.float32)
                for array in (head.weight, head.bias)
            ]
            scores = append_node(model, "Gemm", features, *weights)
        else:
            scores = append_node(
                model,
                "Gemm",
                features,
                head.weight.astype(np.float32),
                head.bias.astype(np.float32),
            )
            scores = append_node(model, "Gather", scores, head.columns, axis=1)
        if self._reading.scores == PROBABILITIES:
            scores = append_node(model, "Sigmoid" if self._reading.is_binary else "Softmax", scores)

        return append_node(
            model, "Reshape", scores, np.array([-1, *self._output.shape[1:]], np.int64)
        )


def _fit_head(features: np.ndarray, scores: np.ndarray) -> _Head:
    """A classifier of features [N, F] that imitates the best class of the scores [N, classes]."""
    from scipy.optimize import minimize  # takes a second, which a build without data saves
    from scipy.special import log_softmax

    # Only the K classes that occur are fitted. The parameters are [F + 1, K], with the bias in the
    # last row.
    seen, labels = np.unique(scores.argmax(axis=1), return_inverse=True)
    targets = np.eye(len(seen), dtype=np.float32)[labels]
    mean = features.mean(axis=0)
    deviation = features.std(axis=0) + 1e-3 * features.std() + 1e-9
    # The column of ones gives the bias.
    scaled = np.pad((features - mean) / deviation, [(0, 0), (0, 1)], constant_values=1)

    def compute_loss(flat: np.ndarray) -> tuple[float, np.ndarray]:
        logs = log_softmax(scaled @ flat.astype(np.float32).reshape(-1, len(seen)), axis=1)
        gradient = scaled.T @ (np.exp(logs) - targets) / len(labels)
        loss = DECAY * flat @ flat - (logs * targets).sum() / len(labels)
        return loss, 2 * DECAY * flat + gradient.ravel()

    start = np.zeros(scaled.shape[1] * len(seen))
    fitted = minimize(
        compute_loss, start, jac=True, method="L-BFGS-B", options={"maxiter": NUM_STEPS}
    ).x.reshape(-1, len(seen))

    # The head gets raw features, so the standardisation is folded into its weights.
    weight = fitted[:-1] / deviation[:, None]
    columns = np.full(scores.shape[1], len(seen), np.int64)
    columns[seen] = np.arange(len(seen))
    return _Head(
        np.pad(weight, [(0, 0), (0, 1)]),
        np.append(fitted[-1] - mean @ weight, UNSEEN_LOGIT),
        columns,
    )
