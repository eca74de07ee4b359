"""Write the folder of a task: several classifiers with the same classes as one model, with an exit for each.

    input -- stage 0 -- stage 1 ... -- last stage: the last model -- last exit
                     |          |
                     model 0    model 1          as the heads of exits 0, 1 ...

All stages but the last pass the input on.  So a decision for an exit runs only that exit's model, and one with early exit is a cascade.
Each model is one ONNX file with its preprocessing and its weights, so that a node needs only the files of the models that it runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import onnx
from onnx import helper, numpy_helper
from safetensors.numpy import load as load_tensors

from drlctl.runtime.artifacts.examples import MAX_SAMPLE, SPLITS, Examples, load_sample
from drlctl.runtime.artifacts.manifest import Manifest, VariantInfo, load_manifest, name_segment, read_stored
from drlctl.runtime.artifacts.reading import BINARY_TO_PAIR, CLASS, PROBABILITIES
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.inference.own_inputs import is_channels_last
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.building.evidence import write_evidence
from drlctl.runtime.models.building.measure import measure, write_manifest
from drlctl.runtime.models.building.variant_files import make_passthrough, write_graph
from drlctl.runtime.models.datasets.sample import SIZES, examples_of
from drlctl.runtime.models.spec.zoo import ModelSpec

MAX_MODELS = 4
_FIRST_OPSET, _ANTIALIAS_OPSET = 11, 18
"""ONNX opsets.  From the first on, Resize and Clip have their present inputs.  From the second on, Resize can antialias."""


def write_task(name: str, folders: Sequence[Path], spec: ModelSpec | None, max_accuracy_loss: float, directory: Path) -> None:
    """Write the task of these models, the smallest first, into an empty directory, and measure all on the examples of the last.

    `spec`: the specification of the last model, if it has one.
    The task has every variant that any of the models has.  A model without that variant takes part with its full one.
    Raises InvalidModel for models that do not fit together, and like `examples_of`.
    """
    models = [load_manifest(folder) for folder in folders]
    _check(models)
    last = models[-1]
    examples = _load_examples(folders[-1], spec)
    counts = " and ".join(f"{len(part.labels)} {split}" for split, part in examples.items())
    names = dict.fromkeys(variant for model in models for variant in model.variants)
    manifest = Manifest(
        model=name,
        models=tuple(model.model for model in models),
        classes=last.classes,
        num_stages=len(models),
        exit_ends=tuple(range(1, len(models) + 1)),
        input_names=last.input_names,
        sampling_rate_hz=last.sampling_rate_hz,
        standardises_sounds=last.standardises_sounds,
        pictures=last.pictures,
        output_names=("logits",),
        own_inputs=() if last.pictures else last.own_inputs,
        notes=(f"all models were measured on the same {counts} examples, and get each input as it is prepared for {last.model}",),
        variants={variant: _write_variant(folders, models, variant, directory) for variant in names},
        lossy_choices={},
        dataset=last.dataset,
        built_on=last.built_on,
    )
    write_manifest(manifest, directory)
    measure(directory, examples, max_accuracy_loss)
    write_evidence(directory, examples["test"], examples["validation"].list_inputs())


def _load_examples(folder: Path, spec: ModelSpec | None) -> dict[str, Examples]:
    """The examples on which the models are compared.

    An added model keeps too few examples to tell two models apart, so its labelled folder is read again.
    """
    if spec is not None and spec.is_untouched and spec.has_labels and Path(spec.dataset or "").is_dir():
        _, parts = examples_of(spec, dict.fromkeys(SIZES, MAX_SAMPLE))
        return {split: parts[split] for split in SPLITS}
    return {split: load_sample(folder, split) for split in SPLITS}


def _check(models: Sequence[Manifest]) -> None:
    if not 2 <= len({model.model for model in models}) == len(models) <= MAX_MODELS:
        raise InvalidModel(f"a task needs 2 to {MAX_MODELS} different models, got {', '.join(model.model for model in models)}")
    last = models[-1]
    for model in models:
        if model.answer != CLASS or model.models:
            raise InvalidModel(f"a task needs classifiers, but {model.model} is {'a task' if model.models else 'none'}")
        if model.classes != last.classes:
            raise InvalidModel(f"{model.model} has other classes than {last.model}, or another order; add both with the same --data")
        if _describe_input(model) != _describe_input(last):
            raise InvalidModel(
                f"{model.model} takes {_describe_input(model)}, but {last.model} {_describe_input(last)}; a task needs one input"
            )
    if not last.variants[last.full_variant].accuracy:
        raise InvalidModel(f"{last.model} has no examples to compare the models on; add it again with --data or --unlabelled")


def _describe_input(model: Manifest) -> str:
    if model.pictures is not None:
        return f"pictures with {model.input.shape[1]} channels"
    if model.sampling_rate_hz:
        sounds = f" at {model.sampling_rate_hz} Hz{', standardised' * model.standardises_sounds}"
    else:
        sounds = ""
    return ", ".join(map(str, model.own_inputs or model.input_types)) + sounds


def _write_variant(folders: Sequence[Path], models: Sequence[Manifest], variant: str, directory: Path) -> VariantInfo:
    """Write the files of one variant of the task, and map each segment to one of them.

    A segment that ends with exit e is the file of model e.  A segment without an exit passes the input on.
    The last model is the exception: it is the last stage, so the head of the last exit only passes its logits on.
    """
    inputs = models[-1].inputs
    logits = (TensorSpec(shape=(1, len(models[-1].classes)), dtype="float32"),)
    num_stages = len(models)
    infos = [model.variants.get(variant) or model.variants[model.full_variant] for model in models]
    files = []
    for exit, (folder, model, info) in enumerate(zip(folders, models, infos, strict=True)):
        whole = info.segments[name_segment(*model.find_largest_segment("edge"))]  # an edge can run the whole model
        graph = onnx.load_from_string(read_stored(folder, whole))
        _embed_weights(graph, load_tensors(read_stored(folder, info.weights)) if whole.weights and info.weights else {})
        _adapt(graph, model, inputs[0])
        files.append(write_graph(graph, directory, f"{variant}/model{exit}.onnx", any_batch=whole.any_batch))
    same_input = write_graph(make_passthrough(inputs), directory, f"{variant}/input.onnx", any_batch=False)
    same_logits = write_graph(make_passthrough(logits), directory, f"{variant}/head.onnx", any_batch=False)

    segments = {name_segment(start, stop): same_input for stop in range(num_stages) for start in range(stop)}
    for exit, file in enumerate(files):
        exit_cut = exit + 1
        for start in range(exit_cut + 1):  # a segment that starts at the exit's cut is its head alone
            segments[name_segment(start, exit_cut, exit)] = same_logits if start == num_stages else file
    segments |= {name_segment(start, num_stages): files[-1] for start in range(num_stages)}
    differences = [info.largest_difference for info in infos if info.largest_difference is not None]
    return VariantInfo(
        cuts=(*[inputs] * num_stages, logits),
        varying=models[-1].pictures is None and infos[-1].varying,
        segments=segments,
        outputs=(logits,) * num_stages,
        stage_reference_s=(0.0,) * num_stages,
        head_reference_s=(0.0,) * num_stages,
        accuracy={},
        largest_difference=max(differences, default=None),
        size_bytes=sum(info.size_bytes for info in infos),
        num_parameters=sum(info.num_parameters for info in infos),
        flops=sum(info.flops for info in infos),
    )


def _embed_weights(model: onnx.ModelProto, weights: dict[str, np.ndarray]) -> None:
    for tensor in model.graph.initializer:
        if tensor.data_location == onnx.TensorProto.EXTERNAL:
            tensor.CopyFrom(numpy_helper.from_array(weights[tensor.name], tensor.name))


class _OperatorChain:
    """A chain of new operators in a graph.  `name`: the tensor at the end of the chain."""

    def __init__(self, graph: onnx.GraphProto, name: str, position: int) -> None:
        self._graph = graph
        self._position = position
        self.name = name

    def add(self, operator: str, *constants: np.ndarray, output: str = "", **attributes: Any) -> None:
        """Append an operator whose inputs are the end of the chain and `constants`."""
        output = output or f"drlctl.task.{len(self._graph.node)}"
        tensors = [numpy_helper.from_array(array, f"{output}.{number}") for number, array in enumerate(constants)]
        self._graph.initializer.extend(tensors)
        node = helper.make_node(operator, [self.name, *(tensor.name for tensor in tensors)], [output], **attributes)
        self._graph.node.insert(self._position, node)
        self._position += 1
        self.name = output


def _adapt(model: onnx.ModelProto, manifest: Manifest, given: TensorSpec) -> None:
    """Let a model's graph take the task's input, and return logits float32 [N, classes]."""
    graph = model.graph
    opset = max(entry.version for entry in model.opset_import if entry.domain in ("", "ai.onnx"))
    if opset < _FIRST_OPSET:
        raise InvalidModel(f"{manifest.model} has the ONNX opset {opset}, but a task needs at least {_FIRST_OPSET}; export it again")
    if manifest.pictures is not None:
        _take_pictures(graph, manifest, given, opset)
    steps = _OperatorChain(graph, graph.output[manifest.reading.outputs[0]].name, len(graph.node))
    steps.add("Cast", to=onnx.TensorProto.FLOAT)
    if manifest.reading.is_binary:
        gain, offset = np.array(BINARY_TO_PAIR[manifest.reading.scores], np.float32)
        steps.add("Reshape", np.array([-1, 1]))
        steps.add("Mul", gain)
        steps.add("Add", offset)
    if manifest.reading.scores == PROBABILITIES:
        steps.add("Clip", np.array(np.finfo(np.float32).tiny))
        steps.add("Log")
    steps.add("Clip", np.array(np.finfo(np.float32).min))  # an impossible class may have minus infinity
    steps.add("Reshape", np.array([-1, len(manifest.classes)], np.int64))
    del graph.output[:]
    graph.output.append(helper.make_tensor_value_info(steps.name, onnx.TensorProto.FLOAT, [None, len(manifest.classes)]))


def _take_pictures(graph: onnx.GraphProto, manifest: Manifest, given: TensorSpec, opset: int) -> None:
    """Put the work of `OwnInputs` before the graph, and resize pictures of another size."""
    assert manifest.pictures is not None
    own = graph.input[0]
    dtype = own.type.tensor_type.elem_type
    steps = _OperatorChain(graph, "drlctl.task.picture", 0)
    picture = helper.make_tensor_value_info(steps.name, onnx.TensorProto.UINT8, [None, *given.shape[1:]])
    steps.add("Cast", to=onnx.TensorProto.FLOAT)
    if given != manifest.input:
        scales = np.divide(manifest.input.shape, given.shape, dtype=np.float32)
        scales[2:] = np.nextafter(scales[2:], np.inf)  # Resize rounds the lengths down
        antialias: dict[str, Any] = {"antialias": 1} if opset >= _ANTIALIAS_OPSET else {}
        steps.add("Resize", np.empty(0, np.float32), scales, mode="linear", **antialias)
        steps.add("Round")
    if manifest.own_inputs and manifest.pictures.colours == "bgr":
        steps.add("Gather", np.arange(given.shape[1], dtype=np.int64)[::-1], axis=1)
    if manifest.own_inputs and dtype != onnx.TensorProto.UINT8:
        gain, offset = manifest.pictures.compute_affine()
        steps.add("Mul", gain)
        steps.add("Add", offset)
    if manifest.own_inputs and is_channels_last(manifest.own_inputs[0]):
        steps.add("Transpose", perm=[0, 2, 3, 1])
    steps.add("Cast", output=own.name, to=dtype)
    # The old input is now an inner tensor, and the picture takes its place in `graph.input`.
    graph.value_info.append(own)
    own.CopyFrom(picture)
