"""Heads that make a lower resolution, or a student, imitate the full model.

A student is a small pretrained network, whose classes may be other ones than the model's.
ridge_head.py fits a head, and this module turns it into operators at the end of a graph. That needs
neither labels nor torch. Heads are fitted to the split `train`, on which nothing is measured.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import numpy as np
import onnx
from msgspec.structs import replace
from onnx import TensorProto, helper

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.artifacts.manifest import Manifest, VariantInput
from drlctl.runtime.artifacts.reading import BINARY_TO_PAIR, CLASS, PROBABILITIES, Reading
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.inference.deviation import Tensors
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.models.building.features import (
    append_pooling,
    find_features,
    observe_examples,
)
from drlctl.runtime.models.building.ridge_head import (
    MIN_SAMPLES,
    FittedHead,
    RidgeHead,
    Samples,
    fit_head,
)
from drlctl.runtime.models.graph.basics import append_node, drop_unused
from drlctl.runtime.models.graph.onnx_file import (
    read_graph,
    record_shapes,
    replace_maps,
    simplified,
)
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.spec.zoo import OtherModel

RESOLUTION_RANK, STUDENT_RANK = 32, 128
"""The most components of a head. A resolution only corrects its own logits, and needs fewer."""
MAX_STUDENT_OUTPUTS = 32_768
"""Admits the classes of ImageNet-21k, and keeps the head of a student below 10 MB."""
MIN_KAPPA = 0.2
"""Cohen's kappa above which a student counts as having the model's classes.

It was 0.4 for MobileNetV3 and ResNet-18 on images that neither was trained for.
"""
MIN_PROBABILITY = 1e-9
"""Smaller probabilities count as this one, so that their logarithms do not dominate a fit."""


class Student(NamedTuple):
    """A student's graph with the full model's output."""

    model: onnx.ModelProto
    preprocessing: VariantInput
    note: str


class HeadFitter:
    """Fits heads to the variants of a classifier. Methods raise the errors of ONNX Runtime."""

    def __init__(
        self,
        exact: StagedGraph,
        manifest: Manifest,
        convert: Callable[[Tensors], Tensors],
        train: Examples,
    ) -> None:
        """`convert` turns an example into the inputs of `exact`.

        `train` has no near copies, of each other or of the examples that are measured.
        """
        self._exact = exact
        self._manifest = manifest
        self._convert = convert
        self._train = train
        self._output, *others = exact.get_output_specs()[-1]
        self.obstacle = ""
        """Why no head can be fitted; empty if one can."""
        if manifest.prediction_type != CLASS or manifest.images is None or not manifest.own_inputs:
            self.obstacle = "the model is not an added classifier of images"
        elif others or self._output.dtype != "float32" or self._output.shape[:1] != (1,):
            self.obstacle = "the model does not have one output of float32 with a batch axis"
        elif len(self._train.labels) < MIN_SAMPLES:
            self.obstacle = (
                f"only {len(self._train.labels)} examples are left for a fit, and {MIN_SAMPLES} are"
                " needed; give at least 100 images of different scenes"
            )

    def refit(self, graph: StagedGraph, preprocessing: VariantInput) -> tuple[StagedGraph, str]:
        """A lower resolution with a fitted head, and a description of it.

        If no head helps, the graph stays as it is, and the description is empty.
        """
        if self.obstacle:
            return graph, ""
        model = deepcopy(graph.model)
        (scores,) = graph.exit_outputs[-1]
        own = _append_logits(model, scores, self._manifest.reading)
        has_features = find_features(graph, graph.num_stages) is not None
        features = append_pooling(model, graph, graph.num_stages) if has_features else own

        values, own_values = observe_examples(model, [features, own], self._train, preprocessing)
        fitted = self._fit(values, own_values, RESOLUTION_RANK)
        if fitted is None:
            return graph, ""

        logits = _append_head(model, fitted.head, features, own)
        index = [value.name for value in model.graph.output].index(scores)
        model.graph.output[index].CopyFrom(self._append_scores(model, logits))
        exits = [*graph.exit_outputs[:-1], [model.graph.output[index].name]]
        refitted = StagedGraph(model, graph.cuts, exits, graph.exit_ends, graph.declared)
        return refitted, self._describe(fitted)

    def teach(self, student: OtherModel) -> Student:
        """Give a student the full model's classes. Raises InvalidModel."""
        if self.obstacle:
            raise InvalidModel(self.obstacle)
        preprocessing = self._frame_like_model(student.preprocessing)
        model = simplified(replace_maps(read_graph(Path(student.graph))))
        output = model.graph.output[student.reading.outputs[0]].name
        floats = append_node(model, "Cast", output, to=TensorProto.FLOAT)
        features = _append_logits(model, floats, student.reading)

        first = self._train.select_rows(slice(1))
        (values,) = observe_examples(model, [features], first, preprocessing)
        if values.size > MAX_STUDENT_OUTPUTS:
            raise InvalidModel(
                f"it returns {values.size} values, and at most {MAX_STUDENT_OUTPUTS} are expected;"
                " name a classifier, or a network that returns one embedding"
            )
        (values,) = observe_examples(model, [features], self._train, preprocessing)
        shares_classes = _have_same_classes(values, self._target)
        fitted = self._fit(values, values if shares_classes else None, STUDENT_RANK)
        if fitted is not None:
            logits = _append_head(model, fitted.head, features, features)
            note = self._describe(fitted)
        elif shares_classes:
            logits = features
            note = "keeps its own head, because a fitted one was no better"
        else:
            raise InvalidModel(
                "the examples do not have two classes with finite scores; give more varied ones"
            )

        scores = self._append_scores(model, logits)
        del model.graph.output[:]
        model.graph.output.append(scores)
        drop_unused(model.graph)

        # Operators without shapes would not count in its FLOPs.
        own = OwnInputs(preprocessing)
        example = own.convert([own.resize(first.inputs(0)[0])])
        return Student(record_shapes(model, example), preprocessing, note)

    @cached_property
    def _target(self) -> np.ndarray:
        """The full model's logits [N, C]."""
        model = deepcopy(self._exact.model)
        (scores,) = self._exact.exit_outputs[-1]
        logits = _append_logits(model, scores, self._manifest.reading)
        return observe_examples(model, [logits], self._train, self._convert)[0]

    def _fit(
        self, features: np.ndarray, own: np.ndarray | None, max_rank: int
    ) -> FittedHead | None:
        samples = Samples(features, own, self._target)
        if not all(np.isfinite(each).all() for each in samples if each is not None):
            return None
        return fit_head(samples, max_rank)

    def _describe(self, fitted: FittedHead) -> str:
        num_classes = self._target.shape[1]
        text = (
            f"has a head fitted to {len(self._target)} examples with {fitted.num_classes} of the"
            f" {num_classes} classes"
        )
        if fitted.num_classes == num_classes:
            return text
        text += f"; its agreement on classes left out of a fit is {fitted.agreement.lacking:.0%}"
        if fitted.before is None:
            return text
        return f"{text} (without a fitted head: {fitted.before.lacking:.0%})"

    def _frame_like_model(self, own: VariantInput) -> VariantInput:
        """A student's preprocessing, changed so that it sees the same part of each image.

        It then gives the same prediction for a file as for the tensor of that file.
        """
        full = self._manifest.frame
        assert self._manifest.images is not None
        if own.images is None or own.input.shape[1] != self._manifest.input.shape[1]:
            raise InvalidModel(
                f"it takes {own.own_inputs[0]}, and not images with the model's channels; name"
                " another network"
            )

        height, width = own.input.shape[2:]
        scale = max(height / full.height, width / full.width)
        resize = round(scale * self._manifest.images.resize)
        images = replace(
            own.images, fit=self._manifest.images.fit, resize=resize, interpolation="draft"
        )
        return replace(own, images=images)

    def _append_scores(self, model: onnx.ModelProto, logits: str) -> onnx.ValueInfoProto:
        """Convert logits [N, C] to an output with the shape and the meaning of the model's."""
        reading = self._manifest.reading
        scores = logits
        if reading.is_binary:
            scores = append_node(model, "MatMul", scores, _to_floats([[-1], [1]]))
        if reading.scores == PROBABILITIES:
            scores = append_node(model, "Sigmoid" if reading.is_binary else "Softmax", scores)

        shape = np.array([0, *self._output.shape[1:]], np.int64)  # 0 keeps the batch size
        name = append_node(model, "Reshape", scores, shape)
        return helper.make_tensor_value_info(name, TensorProto.FLOAT, self._output.shape)


def _have_same_classes(logits: np.ndarray, target: np.ndarray) -> bool:
    """Whether the outputs [N, C] of two networks mean the same.

    Their predictions decide, because makers spell the same classes in many ways, or number them.
    """
    if logits.shape != target.shape:
        return False
    own, wanted = logits.argmax(axis=1), target.argmax(axis=1)
    by_chance = np.equal.outer(own, wanted).mean()
    return bool(np.mean(own == wanted) - by_chance > MIN_KAPPA * (1 - by_chance))


def _to_floats(values: object) -> np.ndarray:
    return np.array(values, np.float32)


def _append_logits(model: onnx.ModelProto, scores: str, reading: Reading) -> str:
    """Append `Reading.to_logits`, and return the name of the logits [N, C]."""
    logits = append_node(model, "Flatten", scores)
    if reading.is_binary:
        gain, offset = map(_to_floats, BINARY_TO_PAIR[reading.scores])
        logits = append_node(model, "Add", append_node(model, "Mul", logits, gain), offset)
    if reading.scores == PROBABILITIES:
        floor = _to_floats(MIN_PROBABILITY)
        logits = append_node(model, "Log", append_node(model, "Max", logits, floor))
    return logits


def _append_head(model: onnx.ModelProto, head: RidgeHead, features: str, own: str) -> str:
    """Append `RidgeHead.predict`, and return the name of its logits."""

    def add(operator: str, *inputs: str | float | np.ndarray) -> str:
        return append_node(
            model, operator, *(one if isinstance(one, str) else _to_floats(one) for one in inputs)
        )

    def add_matrix(matrix: np.ndarray) -> str:
        """Each segment that ends with the head has a copy, so it is stored in half the bytes."""
        largest = float(np.abs(matrix).max()) or 1.0
        halves = (matrix / largest).astype(np.float16)
        return add("Mul", append_node(model, "Cast", halves, to=TensorProto.FLOAT), largest)

    def add_squared_norm(rows: str, length: int) -> str:
        # The axes of ReduceSum are an attribute in some opsets, and an input in others.
        return add("MatMul", add("Mul", rows, rows), np.ones((length, 1)))

    centred = add("Sub", features, head.mean)
    components = add("MatMul", centred, add_matrix(head.basis))
    fitted = add("Add", add("MatMul", components, add_matrix(head.weight)), head.bias)
    if not head.own_share:
        return fitted

    num_features, rank = head.basis.shape
    total = add("Max", add_squared_norm(centred, num_features), 1e-20)
    novelty = add("Sub", 1.0, add("Div", add_squared_norm(components, rank), total))
    start, end = head.fade
    trust = add("Min", add("Relu", add("Div", add("Sub", end, novelty), end - start)), 1.0)

    change = add("Add", add("Mul", own, head.own_share - 1), fitted)
    return add("Add", own, add("Mul", trust, change))
