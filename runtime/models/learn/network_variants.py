"""The networks of a model's variants: the original one, and compressed ones (runtime/models/learn/compression.py)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import numpy as np
import torch
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn.compression import FORMS, Trained
from drlctl.runtime.models.learn.counting import count_flops, count_parameters
from drlctl.runtime.models.learn.export import Example
from drlctl.runtime.models.learn.pruning import check_prunable
from drlctl.runtime.models.learn.trained_network import trainable_network, trained_network, untrained_network
from drlctl.runtime.models.networks.factories import taken_arguments
from drlctl.runtime.models.spec.variant_names import FORM_NAMES, parse_variant
from drlctl.runtime.progress import Progress

if TYPE_CHECKING:
    from drlctl.runtime.models.spec.zoo import ModelSpec


DENSE = FORM_NAMES[0]


class Form(msgspec.Struct, frozen=True, kw_only=True):
    """A network that is ready for export, with its size."""

    network: nn.Module
    num_parameters: int
    flops: int


def make_forms(spec: ModelSpec, num_classes: int, train: Examples, weights_path: Path, progress: Progress) -> dict[str, Form]:
    """Make and train the networks of all variants of a model that is trained here, beginning with the original one.

    `weights_path`: file of the trained weights; see `trained_network`.  `progress`: called with the completed share of the whole training.
    Raises InvalidModel if the network does not fit the data, and InvalidConfig for a variant that the network cannot have; see also
    `check_forms`.
    """
    example = torch.from_numpy(train.inputs(0)[0])
    wanted = [form for form in FORM_NAMES[1:] if form in {parse_variant(variant).form for variant in spec.variants}]
    num_trained = 1 + len(wanted)
    network = trained_network(spec, num_classes, train, weights_path, lambda done: progress("training", done / num_trained))
    make = partial(trainable_network, spec, num_classes, example)
    trained = Trained(network=network, factory=make, train=train, fit=spec.fit, exit_weights=spec.exit_weights or None, flip=spec.fit.flip)
    networks = {DENSE: network}
    for number, form in enumerate(wanted, start=1):
        options = {"flops_share": spec.flops_shares[form]} if form in spec.flops_shares else {}
        networks[form] = FORMS[form](trained, _part(progress, f"training {form}", number, num_trained), **options)
    return {form: _form(each, example) for form, each in networks.items()}


def check_forms(spec: ModelSpec, untrained: nn.Module, example: torch.Tensor) -> None:
    """Raise InvalidConfig for a variant that the network cannot have.  It need not be trained."""
    wanted = {parse_variant(variant).form for variant in spec.variants}
    if "slim" in wanted and not taken_arguments(spec.factory, {"width": 1.0}):
        raise InvalidConfig(f"a slim variant needs a factory with a parameter `width`, which {spec.factory} lacks; use pruned instead")
    if "pruned" in wanted:
        check_prunable(untrained, example)


def make_untrained(spec: ModelSpec, num_classes: int, inputs: Sequence[np.ndarray]) -> Form:
    """Make the untrained network.  `num_classes` has no effect without a data set.  Errors as for `make_forms`."""
    tensors = [torch.tensor(each) for each in inputs]
    example = tensors if len(tensors) > 1 else tensors[0]
    return _form(untrained_network(spec, num_classes, example), example)


def _form(network: nn.Module, example: Example) -> Form:
    """Count parameters and FLOPs, and convert the network to the contiguous memory format.

    In the channels-last format, a flatten operation would be exported as a gather.
    """
    network.to(memory_format=torch.contiguous_format)  # type: ignore[call-overload]  # missing in torch's annotations
    return Form(network=network, num_parameters=count_parameters(network), flops=count_flops(network, example))


def _part(progress: Progress, phase: str, number: int, total: int) -> Callable[[float], None]:
    return lambda done: progress(phase, (number + done) / total)
