"""The network of a job: create and evaluate it.

It is the factory's network, so its state dict is the one that plain PyTorch loads. Hooks, which
keep the names of the weights, let it take the examples as they are stored, and return logits.

Only the trainer's host has the job's model. So each node builds the network from its own code, and
checks it against `job.model_facts`.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import numpy as np
import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidModel, InvalidTensor
from drlctl.runtime.media.images import ImageSpec
from drlctl.runtime.messages import FitJob, ModelFacts
from drlctl.runtime.models.learn.export import name_tensors
from drlctl.runtime.models.learn.transfer import make_resized_layer
from drlctl.runtime.models.networks.factories import make_network
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.layers import list_layer_names
from drlctl.runtime.training.common.probe import is_same_output, probe_network
from drlctl.runtime.training.common.tasks import Prepare
from drlctl.runtime.training.data.job import load_job_data

EVALUATION_BATCH = 256
EVALUATION_VALUES = 1 << 21
"""Most input values of a batch in an evaluation: 13 photographs, or 256 small images."""
LEAST_PROBABILITY = 1e-30


def make_job_network(job: FitJob) -> nn.Module:
    """The job's network, before its weights are loaded.

    Raises InvalidModel, also if it differs from that of the job's model.
    """
    facts = job.model_facts
    network = return_logits(make_plain_network(job), facts)
    # The probe is what the network answered on the trainer's host with made-up weights.
    if facts.probe and not is_same_output(probe_network(network, facts.input), facts.probe):
        raise InvalidModel(
            f"{job.network.factory} has the same layers here as on the trainer's host, but gives"
            " other predictions; copy its code from there"
        )
    return network


def make_plain_network(job: FitJob) -> nn.Module:
    """The job's network with the outputs that its factory gives it. Raises InvalidModel."""
    facts = job.model_facts
    network = make_network(job.network.factory, job.network.arguments, job.seed)
    frozen = list_frozen_layers(job, network)
    for name, layer in network.named_modules():
        if name in frozen:
            layer.requires_grad_(requires_grad=False)

    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(job.seed)
        fit_heads(network, facts.heads, len(job.data.classes), head_only=job.head_only)

    if facts.layout and hash_layout(network) != facts.layout:
        raise InvalidModel(
            f"{job.network.factory} has other layers here than on the trainer's host; copy its code"
            " from there"
        )

    flat.set_roles(network, facts.tensor_roles)
    return take_examples(network, facts)


def list_frozen_layers(job: FitJob, network: nn.Module) -> tuple[str, ...]:
    """The layers that `job.frozen_layers` stands for."""
    return job.model_facts.lowest_layers or list_layer_names(network)[: job.frozen_layers]


def make_server_network(prepare: Prepare) -> nn.Module:
    """The job's network with its first weights.

    Raises InvalidModel, and InvalidTensor for weights of another network.
    """
    network = make_job_network(prepare.job)
    load_weights(network, *prepare.read_start_weights())
    return network


def load_weights(network: nn.Module, weights: np.ndarray, frozen: np.ndarray) -> None:
    """Write the trained and the frozen values into the network.

    `weights` has the P trained values and running statistics, and `frozen` the F frozen values.
    Both are float32. Raises InvalidTensor.
    """
    if tensors := flat.list_frozen(network):
        flat.fill(tensors, frozen)
    elif frozen.size:
        raise InvalidTensor(f"the network has no frozen weights, got {frozen.size}")
    flat.from_vector(network, weights)


def fit_heads(
    network: nn.Module, heads: tuple[str, ...], num_classes: int, *, head_only: bool
) -> None:
    """Give the named layers one output for each class.

    With `head_only`, freeze all others. Raises InvalidModel.
    """
    layers = dict(network.named_modules())
    if head_only:
        network.requires_grad_(requires_grad=False)

    for name in heads:
        old = layers.get(name)
        if not isinstance(old, nn.Linear | nn.Conv2d):
            raise InvalidModel(
                f"expected a linear layer or a convolution {name!r} in the network; copy its code"
                " from the trainer's host"
            )
        if len(old.weight) != num_classes:
            network.set_submodule(
                name, make_resized_layer(old, num_classes, has_bias=old.bias is not None)
            )
        network.get_submodule(name).requires_grad_(requires_grad=True)


def hash_layout(network: nn.Module) -> str:
    """Digest of the names and shapes of the weights, and of which are trained."""
    layout = [
        (name, list(tensor.shape), tensor.requires_grad)
        for name, tensor in network.state_dict(keep_vars=True).items()
    ]
    return hashlib.sha256(msgspec.json.encode(layout)).hexdigest()


def take_examples(network: nn.Module, facts: ModelFacts) -> nn.Module:
    """Add a hook so that the network takes images as uint8 [N, C, H, W], and return the network."""
    preprocess = _make_preprocessing(facts)
    keyword = facts.input_name

    def convert(
        _module: nn.Module, inputs: tuple[Any, ...], _named: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        (batch,) = inputs
        values = preprocess(batch) if batch.dtype == torch.uint8 else batch
        if keyword:
            return ((), {keyword: values})
        return ((values,), {})

    network.register_forward_pre_hook(convert, with_kwargs=True)
    return network


def _make_preprocessing(facts: ModelFacts) -> Callable[[torch.Tensor], torch.Tensor]:
    """A function that preprocesses images as runtime/inference/own_inputs.py does for a request."""
    if facts.images is None:
        return lambda values: values
    images = msgspec.convert(facts.images, ImageSpec)
    gain, offset = map(torch.from_numpy, images.compute_affine())

    def preprocess(pixels: torch.Tensor) -> torch.Tensor:
        values = pixels.flip(1) if images.colours == "bgr" else pixels
        if facts.scales_pixels:
            values = values * gain.to(pixels.device) + offset.to(pixels.device)
        if facts.is_channels_last:
            return values.permute(0, 2, 3, 1).contiguous()
        return values

    return preprocess


def return_logits(network: nn.Module, facts: ModelFacts) -> nn.Module:
    """Add a hook that makes the network return a list of each exit's logits.

    Returns the network.
    """
    network.register_forward_hook(
        lambda module, _, output: read_logits(output, facts, is_training=module.training)
    )
    return network


def read_logits(output: Any, facts: ModelFacts, *, is_training: bool) -> list[torch.Tensor]:
    """The logits of each exit, from what the factory's network has returned in this mode.

    Raises InvalidModel if training mode contradicts the facts, as it may those of an older trainer.
    """
    tensors = list(name_tensors(output).values())
    served = tuple((place, facts.has_softmax) for place in facts.outputs)
    exits = (facts.training_outputs or served) if is_training else served
    if is_training and any(is_soft and tensors[place].min() < 0 for place, is_soft in exits):
        raise InvalidModel(
            "the job expects probabilities in training mode, and the network has returned negative"
            " scores; upgrade drlctl on the trainer's host, and start the job again"
        )

    return [
        tensors[place].clamp(min=LEAST_PROBABILITY).log() if is_soft else tensors[place]
        for place, is_soft in exits
    ]


def get_device(network: nn.Module) -> torch.device:
    """The torch device that holds the network's weights."""
    return next(network.parameters()).device


def slice_evaluation_batches(examples: Examples) -> Iterator[slice]:
    """The rows of each batch."""
    size = max(
        1, min(EVALUATION_BATCH, EVALUATION_VALUES // max(1, math.prod(examples.images.shape[1:])))
    )
    return (slice(start, start + size) for start in range(0, len(examples.labels), size))


def compute_logits(
    network: nn.Module, examples: Examples, after: Callable[[], None] = lambda: None
) -> torch.Tensor:
    """The logits of the last exit, [N, C] on the CPU.

    `after` is called after each batch, and may raise to stop.
    """
    network.eval()
    batches = []
    with torch.no_grad():
        for rows in slice_evaluation_batches(examples):
            # Each example is stored as a batch of one, and the index 0 removes that axis.
            outputs = network(torch.tensor(examples.array[rows, 0], device=get_device(network)))
            batches.append((outputs[-1] if isinstance(outputs, (list, tuple)) else outputs).cpu())
            after()
    return torch.cat(batches)


def score_logits(logits: torch.Tensor, labels: np.ndarray) -> tuple[float, float]:
    """(accuracy, mean cross entropy) of logits [N, C]."""
    return float(_find_correct(logits, labels).mean()), float(
        functional.cross_entropy(logits, torch.tensor(labels))
    )


def evaluate_network(network: nn.Module, examples: Examples) -> tuple[float, float]:
    """(accuracy, mean cross entropy) of the last exit."""
    return score_logits(compute_logits(network, examples), examples.labels)


def count_outcomes(
    old: torch.Tensor, new: torch.Tensor, labels: np.ndarray, new_classes: list[int]
) -> np.ndarray:
    """Compare two versions by their logits [N, C]. Returns int64 [C, 4], a row for each class.

    The columns count the examples that get a correct prediction from: neither version, only the new
    one, only the old one, both. The old version never answers with one of `new_classes`. Their
    logits come from random weights.
    """
    old = old.clone()
    old[:, new_classes] = -math.inf
    counts = np.zeros((new.shape[1], 4), np.int64)
    np.add.at(counts, (labels, 2 * _find_correct(old, labels) + _find_correct(new, labels)), 1)
    return counts


def _find_correct(logits: torch.Tensor, labels: np.ndarray) -> np.ndarray:
    """Which predictions are correct, bool [N]. One whose logit is not finite is wrong."""
    highest, replies = logits.max(dim=1)
    return np.asarray(highest.isfinite().numpy() & (replies.numpy() == labels))


class ServerNetwork:
    """The job's network at a server or an observer, and the test split of its data set."""

    def __init__(self, prepare: Prepare) -> None:
        self.network = make_server_network(prepare)
        self._test = load_job_data(prepare.job).test

    def evaluate(self, weights: np.ndarray) -> tuple[float, float]:
        """(accuracy, loss) of weights float32 [P] on the test split."""
        flat.from_vector(self.network, weights)
        return evaluate_network(self.network, self._test)
