"""Derives new forms of a trained network.

There are smaller ones, one that is robust against lossy codecs, and one with a narrow layer.

A network gets smaller by lower resolution, pruning or distillation, with the original network as
its teacher. The input, the number of exits and the classes stay the same.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import msgspec
import numpy as np
import torch
from msgspec.structs import replace
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.media.images import is_image
from drlctl.runtime.models.learn.counting import count_flops
from drlctl.runtime.models.learn.narrowing import add_narrow_layer
from drlctl.runtime.models.learn.pruning import prune
from drlctl.runtime.models.learn.train import Progress, train_network, use_seed
from drlctl.runtime.models.networks.pixels import LowResolution
from drlctl.runtime.transport.codecs.payload import pack, unpack

if TYPE_CHECKING:
    from drlctl.runtime.models.spec.zoo import FitSpec

FINE_TUNING_SHARE = 0.6
"""Number of fine-tuning epochs, as a share of the epochs of the original training."""
FINE_TUNING_RATE = 0.5
"""Peak learning rate of fine-tuning, relative to the rate of the original training."""
WIDTH_STEPS = 64


class TrainedNetwork(msgspec.Struct, frozen=True, kw_only=True):
    """A trained network with its training data and settings."""

    network: nn.Module
    """uint8 [N, C, H, W] -> list of logits [N, num_classes]."""
    factory: Callable[[float], nn.Module]
    """Makes an untrained network with a relative width; 1.0 is the width of `network`."""
    train: Examples
    fit: FitSpec
    exit_weights: tuple[float, ...] = ()

    @property
    def example(self) -> torch.Tensor:
        """The first input of the training data."""
        return torch.from_numpy(self.train.images[0])


def lowres(trained: TrainedNetwork, progress: Progress | None = None) -> nn.Module:
    """The network behind a layer that halves the resolution, fine-tuned.

    Raises InvalidConfig for a network that accepts only one image size.
    """
    network = LowResolution(copy.deepcopy(trained.network))
    try:
        network.eval()(trained.example)
    except RuntimeError as exc:
        raise InvalidConfig(
            f"{type(trained.network).__name__} does not work at half the resolution: {exc}"
        ) from exc
    _fine_tune(network, trained, progress)
    return network


def pruned(
    trained: TrainedNetwork, progress: Progress | None = None, *, flops_share: float = 0.5
) -> nn.Module:
    """A fine-tuned copy of the network without its least important channels.

    It has at most `flops_share` of the FLOPs.
    """
    network = prune(trained.network, trained.example, flops_share=flops_share)
    _fine_tune(network, trained, progress)
    return network


def robust(trained: TrainedNetwork, progress: Progress | None = None) -> nn.Module:
    """The network fine-tuned on images that went through lossy codecs. Frozen layers stay frozen.

    Raises InvalidConfig if the input is no image.
    """
    if not is_image(tuple(trained.example.shape), trained.train.images.dtype.name):
        raise InvalidConfig(
            "a robust variant needs images, uint8 [1, C, H, W], and the input has the shape"
            f" {list(trained.example.shape)}"
        )

    network = copy.deepcopy(trained.network)
    with use_seed(trained.fit.seed):
        train_network(
            network,
            trained.train,
            _make_tuning_spec(trained.fit),
            exit_weights=trained.exit_weights,
            distort=partial(recompress, torch.Generator().manual_seed(trained.fit.seed)),
            progress=progress,
        )
    return network


def narrow(trained: TrainedNetwork, progress: Progress | None = None) -> nn.Module:
    """A copy of the network with a narrow layer, trained for as many epochs as the original.

    Raises InvalidConfig unless `add_exits` has given the network an early exit at feature maps.
    """
    with use_seed(trained.fit.seed):
        network = add_narrow_layer(trained.network)
    _teach(network, trained, trained.fit, progress)
    return network


CODECS = ("identity", "webp1", "webp1", "webp5", "webp30", "jpeg10", "jpeg20", "jpeg50")
"""Codecs for the training of a robust variant.

All entries are equally likely. Most have a low quality, because that is harder.
"""


def recompress(generator: torch.Generator, images: torch.Tensor) -> torch.Tensor:
    """Encode and decode each image, uint8 [N, C, H, W], with a codec out of CODECS.

    The generator chooses the codec. It must not be torch's global one, because the training draws
    from that in another thread.
    """
    chosen = torch.randint(len(CODECS), (len(images),), generator=generator).tolist()
    decoded = [
        unpack(pack([image[None]], CODECS[number])).tensors[0]
        for image, number in zip(images.numpy(), chosen, strict=True)
    ]
    return torch.from_numpy(np.concatenate(decoded))


def slim(
    trained: TrainedNetwork, progress: Progress | None = None, *, flops_share: float = 0.25
) -> nn.Module:
    """Train a narrower network of the same factory from scratch, by distillation.

    It is the widest one with at most `flops_share` of the FLOPs. Raises InvalidConfig if even the
    narrowest network has more.
    """
    target = flops_share * count_flops(trained.network, trained.example)
    for step in range(WIDTH_STEPS - 1, 0, -1):
        with use_seed(trained.fit.seed):
            network = trained.factory(step / WIDTH_STEPS)
        if count_flops(network, trained.example) <= target:
            _teach(network, trained, trained.fit, progress)
            return network
    raise InvalidConfig(
        f"no width of the factory has at most {flops_share:.0%} of the FLOPs; give a larger share"
    )


FORMS: dict[str, Callable[..., nn.Module]] = {
    "robust": robust,
    "narrow": narrow,
    "lowres": lowres,
    "pruned": pruned,
    "slim": slim,
}


def _fine_tune(network: nn.Module, trained: TrainedNetwork, progress: Progress | None) -> None:
    # Frozen layers are trained too, because their inputs or widths have changed.
    network.requires_grad_(requires_grad=True)
    _teach(network, trained, _make_tuning_spec(trained.fit), progress)


def _make_tuning_spec(fit: FitSpec) -> FitSpec:
    epochs = max(1, round(fit.epochs * FINE_TUNING_SHARE))
    return replace(fit, epochs=epochs, learning_rate=fit.learning_rate * FINE_TUNING_RATE)


def _teach(
    network: nn.Module, trained: TrainedNetwork, spec: FitSpec, progress: Progress | None
) -> None:
    with use_seed(spec.seed):
        train_network(
            network,
            trained.train,
            spec,
            exit_weights=trained.exit_weights,
            teacher=trained.network,
            progress=progress,
        )
