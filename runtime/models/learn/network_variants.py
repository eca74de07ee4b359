"""The networks of a model's variants: the original one, and compressed ones.

A variant such as `pruned+int8` has two parts. Its form, `pruned`, says how the torch network is
derived from the original one, whose form is DENSE. The rest says how the exported graph is
converted later. So variants with the same form share one network.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.models.learn.compression import FORMS, TrainedNetwork
from drlctl.runtime.models.learn.pruning import check_prunable
from drlctl.runtime.models.learn.trained_network import (
    load_or_train_network,
    make_trainable_network,
)
from drlctl.runtime.models.networks.factories import filter_arguments
from drlctl.runtime.models.spec.variant_names import DENSE, FORM_NAMES, parse_variant

if TYPE_CHECKING:
    from drlctl.runtime.models.spec.zoo import ModelSpec


def make_forms(
    spec: ModelSpec, num_classes: int, train: Examples, weights_path: Path, progress: Progress
) -> dict[str, nn.Module]:
    """Make the trained network of each form, for a model that is trained on this host.

    The forms are DENSE, and each form among the model's variants. `weights_path` is the file of the
    trained weights (see `load_or_train_network`). `progress` is called with the name of a phase,
    and the completed share of the whole training.

    Raises:
        InvalidModel: The network does not fit the data.
        InvalidConfig: The network cannot have one of the variants. See also `check_forms`.
    """
    example = torch.from_numpy(train.inputs(0)[0])
    # All but DENSE.
    wanted = [
        form
        for form in FORM_NAMES[1:]
        if form in {parse_variant(variant).form for variant in spec.variants}
    ]

    def report(phase: str, number: int, done: float) -> None:
        progress(phase, (number + done) / (1 + len(wanted)))

    network = load_or_train_network(
        spec, num_classes, train, weights_path, partial(report, "training", 0)
    )
    make = partial(make_trainable_network, spec, num_classes, example)
    trained = TrainedNetwork(
        network=network, factory=make, train=train, fit=spec.fit, exit_weights=spec.exit_weights
    )
    networks = {DENSE: network}
    for number, form in enumerate(wanted, start=1):
        options = {"flops_share": spec.flops_shares[form]} if form in spec.flops_shares else {}
        networks[form] = FORMS[form](
            trained, partial(report, f"training {form}", number), **options
        )
    return networks


def check_forms(spec: ModelSpec, untrained: nn.Module, example: torch.Tensor) -> None:
    """Raise InvalidConfig if a variant of the specification cannot be derived from the network.

    The network may be untrained.
    """
    wanted = {parse_variant(variant).form for variant in spec.variants}
    assert spec.factory is not None
    if "slim" in wanted and not filter_arguments(spec.factory, {"width": 1.0}):
        raise InvalidConfig(
            f"a slim variant needs a factory with a parameter `width`, which {spec.factory} lacks;"
            " use pruned instead"
        )
    if "pruned" in wanted:
        check_prunable(untrained, example)
