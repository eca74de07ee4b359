"""Local training of one client between two aggregations.

The client starts from the global weights, and takes SGD steps on its own examples.

    w <- w - lr u,   u <- m u + clip(grad F_i(w) + mu (w - w_global))

Each client keeps its own velocity, so that one step between aggregations equals momentum SGD on the
average gradient. Set momentum to 0 with a compressor that has its own momentum. AdamW may take the
place of SGD; it begins anew in each round.
Source: McMahan et al., AISTATS 2017 (arXiv:1602.05629), algorithm 1; the proximal term: Li et al.,
"FedProx", MLSys 2020 (arXiv:1812.06127), eq. 2.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import NamedTuple

import msgspec
import numpy as np
import torch
from msgspec.structs import replace
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidCheckpoint, InvalidConfig, InvalidModel
from drlctl.runtime.messages import FitJob, LocalSpec
from drlctl.runtime.models.learn.train import compute_loss, set_training_mode
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.minibatches import draw_minibatch, seed_step_randomness
from drlctl.runtime.training.common.optimiser import Optimiser
from drlctl.runtime.training.common.tasks import GRADIENT, ONE_CORE, STEP, Hardware

# ----------------------------------------------------------------
# Checkpoints of local training, from which a restarted client continues exactly.

_STEPS = "num_steps"
_WEIGHTS = "weights."
_VELOCITY = "velocity."


def save_training(network: nn.Module, optimiser: Optimiser, num_steps: int) -> bytes:
    """Checkpoint of all weights and buffers, the velocities, and the number of steps."""
    tensors = {_STEPS: torch.tensor(num_steps)}
    tensors |= {
        _WEIGHTS + name: tensor.detach().clone().contiguous()
        for name, tensor in network.state_dict().items()
    }
    for name, parameter in network.named_parameters():
        velocity = optimiser.velocities.get(parameter)
        if velocity is not None:
            tensors[_VELOCITY + name] = velocity.clone().contiguous()
    return save(tensors)


def load_training(data: bytes, network: nn.Module, optimiser: Optimiser) -> int:
    """Restore network and optimiser, and return the number of steps.

    Raises InvalidCheckpoint, with both unchanged.
    """
    try:
        tensors = load(data)
        num_steps = int(tensors.pop(_STEPS))
    except (SafetensorError, KeyError, ValueError, RuntimeError) as exc:
        raise InvalidCheckpoint(f"not a training state ({len(data)} bytes): {exc}") from exc

    weights = {
        name.removeprefix(_WEIGHTS): tensor
        for name, tensor in tensors.items()
        if name.startswith(_WEIGHTS)
    }
    velocities = {
        name.removeprefix(_VELOCITY): tensor
        for name, tensor in tensors.items()
        if name.startswith(_VELOCITY)
    }
    parameters = dict(network.named_parameters())
    if (
        num_steps < 0
        or _get_shapes(weights) != _get_shapes(network.state_dict())
        or not _get_shapes(velocities).items() <= _get_shapes(parameters).items()
    ):
        raise InvalidCheckpoint(
            "the training state belongs to another network; load it into that network, or start"
            " without it"
        )

    network.load_state_dict(weights)
    optimiser.velocities = {
        parameters[name]: velocity.to(parameters[name].device)
        for name, velocity in velocities.items()
    }
    return num_steps


def _get_shapes(
    tensors: dict[str, torch.Tensor] | dict[str, nn.Parameter],
) -> dict[str, tuple[torch.Size, torch.dtype]]:
    return {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}


class GradientStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """Estimates for adaptive tau, on one minibatch.

    They compare the client's weights before the aggregation (w_i) with the global ones (w).

    rho_i = |F_i(w_i) - F_i(w)| / ||w_i - w||, beta_i = ||grad F_i(w_i) - grad F_i(w)|| / ||w_i -
    w||, and delta_i = ||grad F_i(w) - grad F(w)||, for which the aggregator averages
    `global_gradient` over clients.
    Source: Wang et al., "Adaptive Federated Learning in Resource Constrained Edge Computing
    Systems", JSAC 2019, algorithm 3.
    """

    rho: float
    beta: float
    global_gradient: np.ndarray
    """float32 [num_trainable]: grad F_i(w)."""


class LocalResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a client's local steps."""

    update: np.ndarray
    """float32 [n]: local weights minus global ones (layout: runtime/training/common/flat.py)."""
    loss: float
    """Mean minibatch loss over the steps, each before its step and without the proximal term."""
    num_examples: int
    """Weight in the average: all examples of the client, whether the steps used them or not."""
    num_steps: int
    statistics: GradientStatistics | None = None
    """The estimates for adaptive tau.

    It is None if they were not requested, in the client's first round, if its weights equal the
    global ones, or if a value is not finite.
    """


class _Point(NamedTuple):
    """Weights float32 [n], with the loss and the gradient float32 [num_trainable] at them."""

    weights: np.ndarray
    loss: float
    gradient: np.ndarray


def _continue(kind: str) -> None:
    """The default callback after a step: does nothing."""


class LocalTrainer:
    """A client's network, examples and optimiser.

    For one thread. Leaves torch's global generator unchanged.
    """

    def __init__(
        self, network: nn.Module, examples: Examples, spec: LocalSpec, hardware: Hardware = ONE_CORE
    ) -> None:
        """The network must be on the device of `hardware`. The examples are not copied."""
        if not len(examples.labels):
            raise InvalidConfig(
                "a client needs at least one example to train, got none; leave it out of the"
                " partition"
            )

        self._network = network
        self._spec = spec
        self._hardware = hardware
        self._inputs = examples.array[:, 0]
        self._labels = examples.labels
        self._optimiser = Optimiser(network, spec)
        self._num_steps = 0
        self._constants: dict[str, torch.Tensor] | None = None
        """Copies of the buffers that the job does not average, from before the first step."""

    @property
    def num_examples(self) -> int:
        """Examples to train on."""
        return len(self._labels)

    def run(
        self,
        weights: np.ndarray,
        num_steps: int,
        after: Callable[[str], None] = _continue,
        *,
        compare: bool = False,
    ) -> LocalResult:
        """Take `num_steps` steps from the global weights float32 [n].

        With `compare`, also measure `statistics`, at the cost of one
        gradient.

        `after` is called after each step or gradient with its kind
        (runtime/training/common/tasks.py), and may raise to stop.
        Raises InvalidConfig for fewer than one step, InvalidTensor for weights of another model or
        not finite, and InvalidModel if training has changed a constant.
        """
        if num_steps < 1:
            raise InvalidConfig(f"local training needs num_steps >= 1, got {num_steps}")
        set_training_mode(self._network)
        if self._constants is None:
            constants = flat.find_with_role(self._network, "constant")
            self._constants = {name: tensor.clone() for name, tensor in constants.items()}

        # The network still has the client's own weights of the last round. The global ones replace
        # them next.
        own = self._measure(after) if compare and self._num_steps else None
        flat.from_vector(self._network, weights)
        self._optimiser.forget_round()  # the last one may have been cancelled
        if self._spec.proximal:
            anchors = [
                parameter.detach().clone() for parameter in flat.list_trainable(self._network)
            ]
        else:
            anchors = []

        losses = []
        statistics = None
        for index in range(num_steps):
            losses.append(self._backward())
            if own is not None and index == 0:
                statistics = self._compute_statistics(own, weights, losses[0])
            self._step(anchors)
            after(STEP)

        self._optimiser.forget_round()
        self._check_constants(self._constants)
        update = flat.to_vector(self._network)
        update -= weights
        return LocalResult(
            update=update,
            loss=float(np.mean(losses)),
            num_examples=len(self._labels),
            num_steps=num_steps,
            statistics=statistics,
        )

    def time_step(self) -> float:
        """Seconds that a forward and backward pass take.

        Leaves the network and the order of examples unchanged.
        """
        # Running statistics move.
        before = {name: tensor.clone() for name, tensor in self._network.state_dict().items()}
        set_training_mode(self._network)
        began_s = time.perf_counter()
        self._backward()
        took_s = time.perf_counter() - began_s
        self._network.load_state_dict(before)
        return took_s

    def continue_at(self, step: int) -> None:
        """Take the next minibatches as if `step` steps had been taken."""
        self._num_steps = step

    def save(self) -> bytes:
        """Weights, velocities and the number of steps, in the safetensors format."""
        return save_training(self._network, self._optimiser, self._num_steps)

    def load(self, data: bytes) -> None:
        """Continue exactly from the output of `save`.

        Raises InvalidCheckpoint for other data or another network's state.
        """
        self._num_steps = load_training(data, self._network, self._optimiser)

    def _check_constants(self, constants: dict[str, torch.Tensor]) -> None:
        """Raise InvalidModel for a buffer that only some steps write, but not the watched one."""
        for name, values in constants.items():
            if not flat.is_same(self._network.get_buffer(name), values):
                raise InvalidModel(
                    f"training has changed the buffer {name}, which the job takes for a constant"
                    " because its first step did not write it; write it in every step, if only"
                    " with its own values"
                )

    def _step(self, anchors: list[torch.Tensor]) -> None:
        """Apply the gradients in the parameters. There are `anchors` only for a proximal term."""
        parameters = flat.list_trainable(self._network)
        for parameter, anchor in zip(parameters, anchors, strict=False):
            if parameter.grad is not None:
                parameter.grad.add_(parameter.detach() - anchor, alpha=self._spec.proximal)
        if self._spec.max_gradient_norm:
            nn.utils.clip_grad_norm_(parameters, self._spec.max_gradient_norm)
        self._optimiser.step()
        self._num_steps += 1

    def _backward(self) -> float:
        """Loss of the next step's minibatch. Leaves the gradients in the parameters."""
        spec = self._spec
        step = self._num_steps
        index = draw_minibatch(len(self._labels), spec.batch_size, spec.seed, step)
        device, threads = self._hardware
        inputs, labels = (
            torch.from_numpy(values[index]).to(device) for values in (self._inputs, self._labels)
        )
        with seed_step_randomness(spec.seed, step, threads):
            self._optimiser.zero_grad()
            loss = compute_loss(self._network, inputs, labels)
            torch.autograd.backward(loss)
        return loss.item()

    def _measure(self, after: Callable[[str], None]) -> _Point:
        """The network's current weights, with loss and gradient on the next minibatch."""
        weights = flat.to_vector(self._network)
        loss = self._backward()
        own = _Point(weights=weights, loss=loss, gradient=flat.read_gradients(self._network).copy())
        after(GRADIENT)
        return own

    def _compute_statistics(
        self, own: _Point, weights: np.ndarray, loss: float
    ) -> GradientStatistics | None:
        """Estimate rho and beta from the client's own weights and the global ones.

        The first step has just computed the gradient at the global weights, on the same minibatch.
        """
        gradient = flat.read_gradients(self._network).copy()
        # A weight vector begins with the values that have gradients (flat.py). The slice leaves out
        # the running statistics after them.
        distance = float(
            np.linalg.norm((own.weights - weights)[: gradient.size].astype(np.float64))
        )
        if not 0.0 < distance < math.inf:
            return None

        apart = float(np.linalg.norm((own.gradient - gradient).astype(np.float64)))
        found = GradientStatistics(
            rho=abs(own.loss - loss) / distance, beta=apart / distance, global_gradient=gradient
        )
        is_finite = (
            math.isfinite(found.rho)
            and math.isfinite(found.beta)
            and bool(np.isfinite(gradient).all())
        )
        return found if is_finite else None


def make_client_spec(job: FitJob, client: int) -> LocalSpec:
    """The job's local training with the seed of one client."""
    return replace(job.local, seed=job.local.seed + client)
