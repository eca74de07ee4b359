"""A job's optimiser: torch's SGD or AdamW, called as functions.

The classes of torch.optim call the same functions, but first import torch's compiler. That costs
each client 1.5 s and 70 MB (torch 2.13).
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import nn
from torch.optim.adamw import adamw
from torch.optim.sgd import sgd

from drlctl.runtime.messages import LocalSpec
from drlctl.runtime.training.common import flat

BETA1, BETA2, EPSILON = 0.9, 0.999, 1e-8
"""Source: the defaults of torch.optim.AdamW."""


class _Moments(NamedTuple):
    mean: torch.Tensor
    mean_square: torch.Tensor
    num_steps: torch.Tensor


class Optimiser:
    """Changes the trainable parameters of a network, on their device.

    A step leaves out those without a gradient.
    """

    def __init__(self, network: nn.Module, spec: LocalSpec) -> None:
        self._parameters = flat.list_trainable(network)
        self._spec = spec
        self._moments: dict[torch.Tensor, _Moments] = {}
        self.velocities: dict[torch.Tensor, torch.Tensor] = {}
        """Parameter -> its velocity, for SGD with momentum."""

    def step(self) -> None:
        """Apply the gradients that the parameters have."""
        gradients: dict[torch.Tensor, torch.Tensor] = {
            one: one.grad for one in self._parameters if one.grad is not None
        }
        if gradients:
            with torch.no_grad():
                (self._apply_adamw if self._spec.optimiser == "adamw" else self._apply_sgd)(
                    list(gradients), list(gradients.values())
                )

    def zero_grad(self) -> None:
        """Free the gradients."""
        for parameter in self._parameters:
            parameter.grad = None

    def forget_round(self) -> None:
        """Free the gradients, and the moments of AdamW. SGD keeps its velocities."""
        self.zero_grad()
        self._moments.clear()

    def _apply_sgd(self, parameters: list[torch.Tensor], gradients: list[torch.Tensor]) -> None:
        spec = self._spec
        velocities = [self.velocities.get(parameter) for parameter in parameters]
        sgd(
            parameters,
            gradients,
            velocities,
            has_sparse_grad=any(gradient.is_sparse for gradient in gradients),
            lr=spec.learning_rate,
            weight_decay=spec.weight_decay,
            momentum=spec.momentum,
            dampening=0.0,
            nesterov=False,
            maximize=False,
        )

        # `sgd` has written each parameter's first velocity into the list. Without momentum, the
        # entries stay None.
        self.velocities |= {
            parameter: new
            for parameter, new in zip(parameters, velocities, strict=True)
            if new is not None
        }

    def _apply_adamw(self, parameters: list[torch.Tensor], gradients: list[torch.Tensor]) -> None:
        for new in set(parameters) - self._moments.keys():
            self._moments[new] = _Moments(
                torch.zeros_like(new), torch.zeros_like(new), torch.zeros((), device=new.device)
            )

        moments = [self._moments[parameter] for parameter in parameters]
        adamw(
            parameters,
            gradients,
            exp_avgs=[one.mean for one in moments],
            exp_avg_sqs=[one.mean_square for one in moments],
            max_exp_avg_sqs=[],
            state_steps=[one.num_steps for one in moments],
            fused=True,
            lr=self._spec.learning_rate,
            weight_decay=self._spec.weight_decay,
            beta1=BETA1,
            beta2=BETA2,
            eps=EPSILON,
            amsgrad=False,
            maximize=False,
        )
