"""Prepares a training job for a registered model, on the trainer's host.

It builds the initial weights, and saves the result as a state dict.

Needs the `train` extra. Nodes need neither the model's specification nor its files, only the code
of its factory.

`build_model_job` takes these steps:

1. Load the network with the weights that the model serves.
2. Run an example, to find the outputs that are logits and the layers (heads) that compute them.
3. Build the network as a node will, with heads for the job's classes, and copy the served weights
   into it.
4. Check that such a copy gives the served predictions, and that a training step works.
5. Flatten the weights. Record sizes, a digest of the layout and a probe in `ModelFacts`, with which
   nodes check their own network.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
import torch
from msgspec.structs import replace
from safetensors.torch import save as save_state
from torch import nn

from drlctl.runtime.artifacts.examples import draw_tensor
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.reading import CLASS, PROBABILITIES
from drlctl.runtime.config.factories import import_from_here
from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.inference.own_inputs import is_channels_last
from drlctl.runtime.media.images import ImageSpec, is_image
from drlctl.runtime.messages import FitJob, ModelFacts, NetworkSpec
from drlctl.runtime.models.added.hub_architectures import read_architecture
from drlctl.runtime.models.added.spec import HUB_FACTORY
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.models.datasets.sample import examples_of
from drlctl.runtime.models.folders import TRAINED_NAME
from drlctl.runtime.models.learn.export import KeywordInputs, name_tensors
from drlctl.runtime.models.learn.train import compute_loss, set_training_mode
from drlctl.runtime.models.learn.trained_network import load_or_train_network, make_own_network
from drlctl.runtime.models.learn.transfer import resize_heads
from drlctl.runtime.models.networks.factories import make_network
from drlctl.runtime.models.registry import find_spec
from drlctl.runtime.models.spec.zoo import ZOO, ModelSpec
from drlctl.runtime.storage.files import write_atomically
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.minibatches import seed_step_randomness
from drlctl.runtime.training.common.network import (
    hash_layout,
    load_weights,
    make_job_network,
    return_logits,
    take_examples,
)
from drlctl.runtime.training.common.probe import probe_network


class ModelJob(NamedTuple):
    """A job that nodes can run, with the initial weights that the session sends to its server."""

    job: FitJob
    start: tuple[np.ndarray, np.ndarray]
    """The first weights float32 [P], and the frozen ones float32 [F]."""


def build_model_job(job: FitJob) -> ModelJob:
    """Fill in the job's network, preprocessing and weights from `job.model`.

    The classes are the model's unless the job names others. With other classes the head is
    initialised anew, but keeps its weights for classes of the same name.

    Raises:
        UnknownModel: There is no such model.
        InvalidModel: The model cannot be trained.
        InvalidConfig: The job's settings do not fit the model.
    """
    import_from_here()
    spec = find_spec(job.model_name)
    manifest = load_manifest(ensure_model(job.model_name))
    _check_trainable(spec, manifest.prediction_type)
    if job.facts is None and job.network != NetworkSpec():
        raise InvalidConfig(
            "drlctl fills in fit.network: add your network with `drlctl models add`, and name it"
            " as fit.model"
        )
    spec = _seed_untrained_model(spec, job)

    served = _load_served_network(spec, len(manifest.classes))
    example = torch.from_numpy(draw_tensor(spec.input, np.random.default_rng(0)))
    facts, logits = _observe(served, _collect_input_facts(spec, manifest.version), spec, example)
    known = manifest.classes or tuple(map(str, range(logits.shape[1])))
    classes = job.data.classes or known
    if not facts.heads and (job.head_only or classes != known):
        raise InvalidModel(
            f"{spec.name} has no linear layer that computes its logits, so it can only be trained"
            " whole, for its classes"
        )
    if len(set(classes)) < len(classes):
        raise InvalidModel(
            f"several classes of {spec.name} have the same name; give the job's classes with"
            " --classes"
        )

    job = _change_job(
        job, network=_make_network_spec(spec), data=replace(job.data, classes=classes), facts=facts
    )
    network = _build_with_weights(job, served, known)
    if _compute_logits(network, example).shape != (1, len(classes)):
        raise InvalidModel(
            f"the logits of {spec.name} do not come from {', '.join(facts.heads)}, so it cannot get"
            " other classes"
        )

    # Only a copy with the model's own classes can be compared with the served network.
    with_own_head = network if classes == known else _build_with_own_head(job, served, len(known))
    if not torch.allclose(_compute_logits(with_own_head, example), logits, rtol=1e-3, atol=1e-4):
        raise InvalidModel(
            f"{job.network.factory} gives other predictions than {spec.name} with the same weights."
            " Nodes get only its saved floats, so the factory must always create the same other"
            " values"
        )

    weights = flat.to_vector(network)
    frozen = flat.join_tensors(flat.list_frozen(network)).astype(np.float32, copy=False)
    sizes = {
        "num_trained": flat.count_trainable(network),
        "num_parameters": weights.size,
        "num_frozen": frozen.size,
    }
    if not sizes["num_trained"]:
        raise InvalidModel(
            f"all weights of {spec.name} are frozen (requires_grad); unfreeze some in its factory,"
            " or give --head"
        )

    _check_step(network, example, spec.name)
    new_classes = [number for number, name in enumerate(classes) if name not in known]
    # The probe overwrites the weights of `network`, so it comes last.
    facts = replace(
        facts,
        new_classes=new_classes,
        layout=hash_layout(network),
        probe=probe_network(network, facts.input),
        **sizes,
    )
    return ModelJob(_change_job(job, facts=facts), (weights, frozen))


def _seed_untrained_model(spec: ModelSpec, job: FitJob) -> ModelSpec:
    """Give the job's seed to a zoo model with random weights. Other models stay as they are.

    Raises InvalidModel if the job would freeze random weights.
    """
    if spec.name not in ZOO or spec.fit.epochs:
        return spec
    if job.freezes_layers:
        raise InvalidModel(
            f"{spec.name} has random weights, and frozen layers need trained ones; choose another"
        )
    return replace(spec, fit=replace(spec.fit, seed=job.seed))


def _build_with_own_head(job: FitJob, served: nn.Module, num_classes: int) -> nn.Module:
    """Build the job's network with the classes and the weights of the served one."""
    # The classes are numbered, because the model may have a name twice.
    numbered = replace(job.data, classes=tuple(map(str, range(num_classes))))
    return _build_with_weights(replace(job, data=numbered), served, numbered.classes)


def save_result(job: FitJob, weights: np.ndarray, frozen: np.ndarray, path: Path) -> None:
    """Write the state dict of the factory's network after any job, as safetensors.

    The arrays are those of the server's Weights.

    Raises InvalidTensor for weights of another network, InvalidModel and OSError.
    """
    import_from_here()
    network = make_job_network(job)
    load_weights(network, weights, frozen)
    write_atomically(
        path,
        save_state(
            {
                name: value.clone(memory_format=torch.contiguous_format)
                for name, value in network.state_dict().items()
            }
        ),
    )


def _change_job(job: FitJob, **changes: object) -> FitJob:
    try:
        return replace(job, **changes)
    except ValueError as exc:
        raise InvalidConfig(str(exc)) from exc


def _check_trainable(spec: ModelSpec, prediction_type: str) -> None:
    if spec.factory is None:
        raise InvalidModel(
            f"{spec.name} is an ONNX file, which cannot be trained; add its PyTorch network with"
            " `drlctl models add`"
        )
    if prediction_type != CLASS:
        raise InvalidModel(
            f"a job trains classifiers, and the prediction of {spec.name} is"
            f" {prediction_type!r}; if it is one, add it with --prediction-type class"
        )
    if spec.reading.is_binary:
        raise InvalidModel(
            f"a job needs a score for each class, and {spec.name} has one for both; give its last"
            " layer two outputs"
        )
    if spec.further_inputs:
        raise InvalidModel(
            f"a job trains networks with one input, and {spec.name} has {', '.join(spec.inputs)}"
        )


def _make_network_spec(spec: ModelSpec) -> NetworkSpec:
    assert spec.factory is not None
    factory, arguments = (
        read_architecture(Path(spec.arguments["folder"]))
        if spec.factory == HUB_FACTORY
        else (spec.factory, spec.arguments)
    )
    return NetworkSpec(factory=factory, arguments=arguments)


def _load_served_network(spec: ModelSpec, num_classes: int) -> nn.Module:
    """The factory's network with the weights that the model serves."""
    assert spec.factory is not None
    # Either the specification gives the weights, or the model's build has trained them on its
    # labels.
    if spec.fitted_classes or not (spec.has_labels and spec.fit.epochs):
        network = make_own_network(spec)
        if isinstance(network, KeywordInputs):
            return network.network
        return network

    file = ensure_model(spec.name) / TRAINED_NAME
    trained = load_or_train_network(
        spec, num_classes, examples_of(spec)[1]["train"], file, lambda _: None
    ).state_dict()
    network = make_network(spec.factory, spec.arguments, spec.fit.seed)

    # Training may have wrapped the network for pixels and exits, which puts one prefix before the
    # names of all its weights.
    names = list(network.state_dict())
    prefixes = (name.removesuffix(names[0]) for name in trained if name.endswith(names[0]))
    prefix = next(
        (prefix for prefix in prefixes if all(prefix + name in trained for name in names)), None
    )
    if prefix is None:
        raise InvalidModel(
            f"the trained weights of {spec.name} lack layers of {spec.factory}; build it again"
            " without exits"
        )

    state = {name: trained[prefix + name] for name in names}
    resize_heads(network, state, num_classes)
    network.load_state_dict(state)
    return network


def _collect_input_facts(spec: ModelSpec, version: str) -> ModelFacts:
    own = spec.own_inputs[0] if spec.is_untouched else None
    images = spec.images or (
        ImageSpec() if own is None and is_image(spec.input.shape, spec.input.dtype) else None
    )
    if spec.input.shape[:1] != (1,):
        raise InvalidModel(
            f"a job needs an input whose first axis is the batch, and {spec.name} has"
            f" {list(spec.input.shape)}"
        )

    return ModelFacts(
        version=version,
        input=spec.input,
        input_name=spec.input_name or "",
        images=msgspec.json.decode(msgspec.json.encode(images)),
        scales_pixels=spec.scale_pixels and (own is None or own.dtype != "uint8"),
        is_channels_last=images is not None and own is not None and is_channels_last(own),
        sampling_rate_hz=spec.sampling_rate_hz,
        standardises_sounds=spec.standardises_sounds,
        has_softmax=spec.reading.scores == PROBABILITIES,
    )


def _observe(
    network: nn.Module, facts: ModelFacts, spec: ModelSpec, example: torch.Tensor
) -> tuple[ModelFacts, torch.Tensor]:
    """Run the example to find the network's exits and heads.

    Returns `facts` with them added, and the logits [1, C] of the example. It also adds a job's
    hooks to the network.
    """
    # (name, number of outputs) of the layers, in the order in which they run.
    called: list[tuple[str, int]] = []
    for name, layer in network.named_modules():
        if isinstance(layer, nn.Linear | nn.Conv2d):
            layer.register_forward_hook(
                lambda layer, *_, name=name: called.append((name, len(layer.weight)))
            )

    try:
        with torch.no_grad():
            tensors = list(
                name_tensors(
                    take_examples(network, facts).eval()(torch.cat([example, example]))
                ).values()
            )
    except RuntimeError as exc:
        raise InvalidModel(
            f"{spec.name} must take batches to be trained, but fails for two examples: {exc}"
        ) from exc

    if spec.own_outputs and not spec.has_exits:
        outputs = spec.reading.outputs[:1]
    else:
        outputs = tuple(range(len(tensors)))

    shapes = {tuple(tensors[place].shape) for place in outputs}
    num_classes = tensors[outputs[-1]].shape[-1]
    if shapes != {(2, num_classes)}:
        raise InvalidModel(
            f"{spec.name} must return [N, number of classes] to be trained, got {sorted(shapes)}"
            " for two examples"
        )

    # The heads are the last layers that ran with one output for each class, one layer for each
    # exit.
    heads = tuple(dict.fromkeys(name for name, size in called if size == num_classes and name))[
        -len(outputs) :
    ]
    facts = replace(facts, outputs=outputs, heads=heads)
    return facts, _compute_logits(return_logits(network, facts), example)


def _compute_logits(network: nn.Module, example: torch.Tensor) -> torch.Tensor:
    with torch.no_grad():
        logits: torch.Tensor = network.eval()(example)[-1]
    return logits


def _check_step(network: nn.Module, example: torch.Tensor, name: str) -> None:
    """Raise InvalidModel if the network has no gradient or fails in training mode."""
    set_training_mode(network)
    try:
        with seed_step_randomness(0, 0):
            torch.autograd.backward(
                compute_loss(
                    network, torch.cat([example, example]), torch.zeros(2, dtype=torch.int64)
                )
            )
    except Exception as exc:  # a user's network may raise anything
        raise InvalidModel(f"{name} fails in a training step: {type(exc).__name__}: {exc}") from exc


def _build_with_weights(job: FitJob, served: nn.Module, known: Sequence[str]) -> nn.Module:
    """Build the job's network as a node does, and load the floating-point tensors of `served`.

    In the heads, a class that is not in `known` gets random weights.
    """
    network = make_job_network(job)
    own = network.state_dict()
    state = {
        name: tensor if tensor.is_floating_point() else own.get(name, tensor)
        for name, tensor in served.state_dict().items()
    }
    classes = job.data.classes
    same = [(place, known.index(name)) for place, name in enumerate(classes) if name in known]
    for head in job.model_facts.heads:
        layer = network.get_submodule(head)
        if len(same) < len(classes):
            with torch.random.fork_rng(devices=[]):
                torch.manual_seed(job.seed)
                layer.reset_parameters()  # type: ignore[operator]  # it is linear or a convolution
        # The head's weight and bias have one row for each class. A known class gets its row of the
        # served head.
        for kind, tensor in layer.state_dict().items():
            for place, known_place in same:
                tensor[place] = state[f"{head}.{kind}"][known_place]
            state[f"{head}.{kind}"] = tensor

    try:
        network.load_state_dict(state)
    except RuntimeError as exc:
        raise InvalidModel(
            f"nodes cannot build this network from its configuration: {exc}; add it with a factory"
            " of your own"
        ) from exc
    return network
