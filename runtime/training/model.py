"""Prepares a training job for a registered model, on the trainer's host.

It builds the initial weights, and saves the result as a state dict.

Needs the `train` extra. Nodes need neither the model's specification nor its files, only the code
of its factory.

`build_model_job` takes these steps:

1. Load the network with the weights that the model serves.
2. Run it, to find the outputs that serve and the layers (heads) that compute them.
3. If the job freezes layers, watch a training step to find those that run first.
4. Build the network as a node will, with heads for the job's classes, and copy the served weights
   into it.
5. Watch a training step of that copy, to find the outputs for the loss and the buffers that change.
6. Flatten the weights. Record sizes, a digest of the layout and a probe in `ModelFacts`, with which
   nodes check their own network.
7. Check that a node's network gives the served predictions with these weights.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain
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
from drlctl.runtime.models.added.given import HUB_FACTORY
from drlctl.runtime.models.added.hub_architectures import read_architecture
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.models.datasets.sample import examples_of
from drlctl.runtime.models.folders import TRAINED_NAME
from drlctl.runtime.models.learn.export import KeywordInputs
from drlctl.runtime.models.learn.trained_network import load_or_train_network, make_own_network
from drlctl.runtime.models.learn.transfer import resize_heads
from drlctl.runtime.models.networks.factories import make_network
from drlctl.runtime.models.registry import find_spec
from drlctl.runtime.models.spec.zoo import ZOO, ModelSpec
from drlctl.runtime.storage.files import write_atomically
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.network import (
    hash_layout,
    list_frozen_layers,
    load_weights,
    make_job_network,
    make_plain_network,
    read_logits,
    take_examples,
)
from drlctl.runtime.training.common.probe import probe_network
from drlctl.runtime.training.common.tensor_roles import check_sendable, choose_tensor_roles
from drlctl.runtime.training.common.watched_pass import WatchedPass
from drlctl.runtime.training.common.watched_step import WatchedStep

Tell = Callable[[str], None]
"""Called with each line that the user should read before the job starts."""


class ModelJob(NamedTuple):
    """A job that nodes can run, with the initial weights that the session sends to its server."""

    job: FitJob
    start: tuple[np.ndarray, np.ndarray]
    """The first weights float32 [P], and the frozen ones float32 [F]."""


def build_model_job(job: FitJob, tell: Tell = lambda _: None) -> ModelJob:
    """Fill in the job's network, preprocessing and weights from `job.model`.

    The classes are the model's unless the job names others. With other classes the head is
    initialised anew, but keeps its weights for classes of the same name.

    A job that has been built before keeps the layout of its weights, because its checkpoints are
    vectors in that layout.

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
    rng = np.random.default_rng(0)
    batch = torch.from_numpy(np.concatenate([draw_tensor(spec.input, rng) for _ in range(2)]))
    facts = _collect_input_facts(spec, manifest.version)
    facts, logits = _find_exits(take_examples(served, facts), facts, spec, batch)
    earlier = job.facts if job.facts and job.facts.version == facts.version else None
    if earlier is not None:
        facts = replace(facts, heads=earlier.heads, lowest_layers=earlier.lowest_layers)

    known = manifest.classes or tuple(map(str, range(logits.shape[1])))
    classes = job.data.classes or known
    _check_classes(job, facts, classes, known)
    job = _change_job(
        job, network=_make_network_spec(spec), data=replace(job.data, classes=classes), facts=facts
    )
    if job.frozen_layers and earlier is None:
        job = _choose_lowest_layers(job, served, batch, tell)

    network, created = _build_with_weights(job, served, known)
    _check_heads(job, network, batch)
    job = _watch_step(job, network, created, batch, earlier=earlier, tell=tell)
    new_classes = [number for number, name in enumerate(classes) if name not in known]
    built = _flatten(_change_facts(job, new_classes=new_classes), network)
    _check_predictions(built, served, known, batch, logits)
    return built


def _check_classes(
    job: FitJob, facts: ModelFacts, classes: Sequence[str], known: Sequence[str]
) -> None:
    if not facts.heads and (job.head_only or classes != known):
        raise InvalidModel(
            f"{job.model_name} has no linear layer that computes its logits, so it can only be"
            " trained whole, for its classes"
        )
    if len(set(classes)) < len(classes):
        raise InvalidModel(
            f"several classes of {job.model_name} have the same name; give the job's classes with"
            " --classes"
        )


def _watch_step(
    job: FitJob,
    network: nn.Module,
    created: dict[str, torch.Tensor],
    batch: torch.Tensor,
    *,
    earlier: ModelFacts | None,
    tell: Tell,
) -> FitJob:
    """The job with the outputs for its loss and the roles of its tensors.

    `created` has the factory's buffers, and `earlier` the facts from a former build of the job.
    """
    facts = job.model_facts
    step = WatchedStep(network, facts, batch, job.model_name)
    roles = choose_tensor_roles(job, network, step, created)
    if earlier is None and step.ignored_outputs:
        tell(f"the loss leaves out outputs that do not serve: {', '.join(step.ignored_outputs)}")
    if earlier is not None and roles != earlier.tensor_roles:
        roles = earlier.tensor_roles
        tell(
            "this run goes on treating the network's buffers as it began to, which may change"
            " constants or lose counters; a new run would not"
        )

    is_as_served = step.trained_outputs == tuple((at, facts.has_softmax) for at in facts.outputs)
    outputs = () if is_as_served else step.trained_outputs
    return _change_facts(job, training_outputs=outputs, tensor_roles=roles)


def _choose_lowest_layers(
    job: FitJob, served: nn.Module, batch: torch.Tensor, tell: Tell
) -> FitJob:
    """The job with the layers to freeze. Raises InvalidModel unless one is left to train."""
    layers = WatchedStep(served, job.model_facts, batch, job.model_name).list_layers()
    if job.frozen_layers >= len(layers):
        raise InvalidModel(
            f"{job.frozen_layers} frozen layers leave nothing to train; the network runs"
            f" {len(layers)}: {', '.join(layers)}"
        )

    lowest = tuple(layers[: job.frozen_layers])
    tell(f"frozen layers: {', '.join(lowest)}")
    if set(lowest) == set(list_frozen_layers(job, served)):
        return job
    return _change_facts(job, lowest_layers=lowest)


def _check_heads(job: FitJob, network: nn.Module, batch: torch.Tensor) -> None:
    """Raise InvalidModel unless the job's network has a score for each of the job's classes."""
    problem = (
        f"the logits of {job.model_name} do not come from {', '.join(job.model_facts.heads)} alone,"
        " so it cannot get other classes"
    )
    try:
        logits = _compute_logits(network, job.model_facts, batch)
    except RuntimeError as exc:
        raise InvalidModel(f"{problem}: {exc}") from exc
    if logits.shape != (len(batch), len(job.data.classes)):
        raise InvalidModel(problem)


def _flatten(job: FitJob, network: nn.Module) -> ModelJob:
    """The job with the weights of its network, and with the facts that describe them."""
    flat.set_roles(network, job.model_facts.tensor_roles)
    check_sendable(network, job.model_name)
    if not flat.count_trainable(network):
        raise InvalidModel(
            f"all weights of {job.model_name} are frozen (requires_grad); unfreeze some in its"
            " factory, or give --head"
        )

    weights = flat.to_vector(network)
    frozen = flat.join_tensors(flat.list_frozen(network))
    at_node = make_job_network(job)
    job = _change_facts(
        job,
        layout=hash_layout(at_node),
        probe=probe_network(at_node, job.model_facts.input),
        num_trained=flat.count_trainable(network),
        num_parameters=weights.size,
        num_frozen=frozen.size,
    )
    return ModelJob(job, (weights, frozen))


def _check_predictions(
    built: ModelJob,
    served: nn.Module,
    known: Sequence[str],
    batch: torch.Tensor,
    logits: torch.Tensor,
) -> None:
    """Raise InvalidModel unless a node's network gives the served logits for the batch."""
    job = built.job
    if job.data.classes == known:
        network = make_plain_network(job)
        load_weights(network, *built.start)
    else:
        # Only a copy with the model's own classes can be compared with the served network. They are
        # numbered, because the model may have a name twice.
        numbered = replace(job.data, classes=tuple(map(str, range(len(known)))))
        with_own_head = _change_facts(replace(job, data=numbered), layout="")
        network, _ = _build_with_weights(with_own_head, served, numbered.classes)

    found = _compute_logits(network, job.model_facts, batch)
    if not torch.allclose(found, logits, rtol=1e-3, atol=1e-4):
        raise InvalidModel(
            f"{job.network.factory} gives other predictions than {job.model_name} with the same"
            " weights. Nodes get only its state dict, so the factory must always create the same"
            " other values"
        )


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


def _change_facts(job: FitJob, **changes: object) -> FitJob:
    return _change_job(job, facts=replace(job.model_facts, **changes))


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


def _find_exits(
    network: nn.Module, facts: ModelFacts, spec: ModelSpec, batch: torch.Tensor
) -> tuple[ModelFacts, torch.Tensor]:
    """Run two examples in evaluation mode, to find the network's exits and heads.

    Returns `facts` with them added, and the logits [2, C].
    """
    try:
        watched = WatchedPass(network.eval(), batch)
    except RuntimeError as exc:
        raise InvalidModel(
            f"{spec.name} must take batches to be trained, but fails for two examples: {exc}"
        ) from exc

    tensors = list(watched.outputs.values())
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

    heads = watched.find_heads([tensors[place] for place in outputs])
    facts = replace(facts, outputs=outputs, heads=tuple(dict.fromkeys(chain(*heads))))
    return facts, _compute_logits(network, facts, batch)


def _compute_logits(network: nn.Module, facts: ModelFacts, batch: torch.Tensor) -> torch.Tensor:
    """The logits of the last exit, from a network that returns its own outputs."""
    with torch.no_grad():
        return read_logits(network.eval()(batch.clone()), facts, is_training=False)[-1]


def _build_with_weights(
    job: FitJob, served: nn.Module, known: Sequence[str]
) -> tuple[nn.Module, dict[str, torch.Tensor]]:
    """Build the job's network as a node does, and load the state dict of `served`.

    In the heads, a class that is not in `known` gets random weights. Also returns the buffers as
    the factory has made them.
    """
    network = make_plain_network(job)
    created = {name: buffer.clone() for name, buffer in network.named_buffers()}
    state = served.state_dict()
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
    return network, created
