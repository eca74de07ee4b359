"""Decides from a watched step how a network's saved tensors reach the nodes.

Most need no role: flat.py averages parameters and floating-point buffers, sends frozen layers once,
and leaves integers to the factory. A constant is safe in that average, because its update is 0.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import nn

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.messages import FitJob
from drlctl.runtime.messages.learning_task import TensorRole
from drlctl.runtime.messages.training_job import AVERAGED
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.watched_step import WatchedStep


def choose_tensor_roles(
    job: FitJob, network: nn.Module, step: WatchedStep, created: Mapping[str, torch.Tensor]
) -> tuple[tuple[int, TensorRole], ...]:
    """The value of `ModelFacts.tensor_roles`.

    `network` has the served values, and `created` has the buffers as its factory makes them.
    """
    averaged = set(map(id, flat.list_tensors(network)))
    roles: list[tuple[int, TensorRole]] = []
    for place, entry in enumerate(flat.list_entries(network)):
        if entry.tensor.requires_grad or _is_idle_counter(entry):
            continue

        is_averaged = id(entry.tensor) in averaged
        # The step may have skipped a normalisation layer at random.
        is_statistic = is_averaged and _tracks_statistics(entry.module)
        role: TensorRole | None
        if is_averaged and (is_statistic or entry.path in step.written):
            role = None
        elif entry.path in step.changed:
            role = "averaged"
        else:
            is_created = entry.path in created and flat.is_same(entry.tensor, created[entry.path])
            role = _place_constant(job, entry.tensor, is_averaged=is_averaged, is_own=is_created)

        if role is not None:
            roles.append((place, role))
    return tuple(roles)


def check_sendable(network: nn.Module, name: str) -> None:
    """Raise InvalidModel if nodes need a tensor that a finite float32 vector cannot hold."""
    sent = set(map(id, [*flat.list_tensors(network), *flat.list_frozen(network)]))
    for entry in flat.list_entries(network):
        if id(entry.tensor) in sent and not _fits_vector(entry.tensor):
            raise InvalidModel(
                f"{entry.path} of {name} has values that are infinite, NaN or too large for"
                " float32; if it is a constant, create it in the factory with these values"
            )


def _place_constant(
    job: FitJob, tensor: torch.Tensor, *, is_averaged: bool, is_own: bool
) -> TensorRole | None:
    """The role of a tensor that training leaves alone. `is_own`: the factory makes its values."""
    if not tensor.is_floating_point():
        if is_own:
            return None
        # Only these architectures can send values once.
        return "constant" if job.architecture in AVERAGED else "averaged"

    has_other_dtype = is_averaged and tensor.dtype != torch.float32
    if is_own and (has_other_dtype or not _fits_vector(tensor)):
        return "own"
    return "constant" if is_averaged and job.moves_all_values and not has_other_dtype else None


def _fits_vector(tensor: torch.Tensor) -> bool:
    values = tensor.detach().float()
    if tensor.is_floating_point():
        return bool(values.isfinite().all())
    return torch.equal(values.to(tensor.dtype), tensor)


def _tracks_statistics(module: nn.Module) -> bool:
    return module.training and getattr(module, "track_running_stats", False)


def _is_idle_counter(entry: flat.Entry) -> bool:
    """Whether it is the count of a batch normalisation that has a momentum, and never reads it."""
    return entry.name == "num_batches_tracked" and getattr(entry.module, "momentum", 0) is not None
