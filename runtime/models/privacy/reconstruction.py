"""Reconstruction attack on the tensors of a cut, by a decoder network or linear maps.

Needs the `train` extra.

The attacker observes the tensors at the cut, can run the first layers of the network on their own
images, and has images of the same distribution as the victims'.  They train a decoder on pairs of
tensors and images, and apply it to the observed tensors. They do not need the weights or gradients
of the network.

    own images    --first layers--> tensors --decoder--> guess        (loss: mean squared error)
    unseen images --first layers--> tensors --decoder--> guess        (evaluated by NMSE and SSIM)

The attacker also tries ridge regression: from the feature maps around each place, which is best at
early cuts of large networks, and from all tensors together, which is often best at deep cuts. They
use what has the smallest error on held-out images. If everything fails, that does not prove
privacy.

Source: He, Zhang, Lee, "Model inversion attacks against collaborative inference", ACSAC 2019,
section 5 (black-box attack by an inverse network).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Literal

import msgspec
import numpy as np
import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn.train import use_seed

# ----------------------------------------------------------------
# The linear attack: ridge regression from the tensors to the image.
#
#     guess(z) = mean image + k(z)^T (K + r I)^-1 (X - mean image)
#     K = Z Z^T,  k(z) = Z z,  where the rows of Z are the centred features
#
# The dual form needs only a matrix [N, N] for any number of features.
# Source: Saunders, Gammerman, Vovk, "Ridge regression learning algorithm in dual variables", ICML
# 1998, section 2.

RIDGES = (1e-4, 1e-3, 1e-2, 1e-1)
"""Regularisation strengths to try, relative to the mean squared norm of the features."""


class LinearInverse:
    """Ridge regression from features [N, F] to images [N, ...]."""

    def __init__(self, features: np.ndarray, images: np.ndarray) -> None:
        self._mean = features.mean(axis=0)
        self._features = features - self._mean
        self._shape = images.shape[1:]
        self._images = images.reshape(len(images), -1)
        self._mean_image = self._images.mean(axis=0)
        self._kernel = (self._features @ self._features.T).astype(np.float64)

    def guess(self, features: np.ndarray, ridge: float) -> np.ndarray:
        """Reconstruct images, float32 [M, ...] in 0..1, from features [M, F]."""
        num = len(self._kernel)
        regularised = self._kernel + max(ridge * np.trace(self._kernel) / num, 1e-9) * np.eye(num)
        weights = np.linalg.solve(regularised, self._images - self._mean_image)
        flat = (features - self._mean) @ self._features.T @ weights + self._mean_image
        return np.clip(flat, 0, 1).reshape(len(features), *self._shape).astype(np.float32)


# ----------------------------------------------------------------
# The local linear attack: ridge regression from the feature maps around a place to the pixels
# there, with equal weights at all places.
#
#     pixels of a cell = W^T (features of the cell and its 8 neighbours, 1)
#     W = (A + r tr(A) / F I)^-1 B,  A = X^T X, B = X^T Y


class LocalInverse:
    """Ridge regression from feature maps to images, for convolutional networks.

    It takes a list of maps [N, C, h, w], and gives images [N, C, H, W].
    """

    def __init__(self, maps: list[np.ndarray], images: np.ndarray) -> None:
        self._height, self._width = images.shape[2:]
        # The image is a grid of cells of block x block pixels, about one for each place of the
        # largest feature map.
        self._block = max(1, round(self._height / max(each.shape[2] for each in maps)))
        self._grid = (math.ceil(self._height / self._block), math.ceil(self._width / self._block))
        padding = (
            0,
            self._grid[1] * self._block - self._width,
            0,
            self._grid[0] * self._block - self._height,
        )
        num_channels = sum(each.shape[1] for each in maps)
        self._side = 3 if 9 * num_channels <= MAX_NEIGHBOURS else 1
        num_features = self._side**2 * num_channels + 1
        self._products = torch.zeros(num_features, num_features, dtype=torch.float64)  # A

        # B.
        self._targets = torch.zeros(
            num_features, images.shape[1] * self._block**2, dtype=torch.float64
        )
        for start in range(0, len(images), _AT_ONCE):
            part = slice(start, start + _AT_ONCE)
            # One row for each cell of each image: `features` is X [rows, F], and `blocks` is Y
            # [rows, C * block^2].
            features = self._gather_neighbourhoods([each[part] for each in maps]).flatten(0, 1)
            padded = functional.pad(torch.from_numpy(images[part]), padding, mode="replicate")
            blocks = (
                functional.pixel_unshuffle(padded, self._block)
                .flatten(2)
                .transpose(1, 2)
                .flatten(0, 1)
            )
            self._products += features.T @ features
            self._targets += features.T @ blocks

    def guess(self, maps: list[np.ndarray], ridge: float) -> np.ndarray:
        """Reconstruct images, float32 [M, C, H, W] in 0..1."""
        strength = ridge * self._products.trace() / len(self._products)
        regularised = self._products + strength * torch.eye(
            len(self._products), dtype=torch.float64
        )
        weights = torch.linalg.solve(regularised, self._targets).float()
        parts = []
        for start in range(0, len(maps[0]), _AT_ONCE):
            blocks = (
                self._gather_neighbourhoods([each[start : start + _AT_ONCE] for each in maps])
                @ weights
            )
            # [M, cells, C * block^2] -> [M, C * block^2, *grid]
            cells = blocks.transpose(1, 2).unflatten(2, self._grid)
            parts.append(
                functional.pixel_shuffle(cells, self._block)[:, :, : self._height, : self._width]
            )
        return torch.cat(parts).clamp(0, 1).numpy()

    def _gather_neighbourhoods(self, maps: list[np.ndarray]) -> torch.Tensor:
        """The features of each cell, which are its 3x3 neighbourhood and a constant 1.

        Their shape is [N, cells, 9 * channels + 1].

        If that would exceed MAX_NEIGHBOURS, only the cell's own channels are used:
        [N, cells, channels + 1].
        """
        resized = [
            functional.interpolate(torch.from_numpy(each), self._grid, mode="bilinear")
            for each in maps
        ]
        around = functional.unfold(
            torch.cat(resized, dim=1), self._side, padding=self._side // 2
        ).transpose(1, 2)
        return functional.pad(around, (0, 1), value=1.0)


_AT_ONCE = 32
"""Number of images whose neighbourhoods are in memory at the same time."""
MAX_NEIGHBOURS = 4000
"""Largest number of values in a neighbourhood.

With more, only the values of the cell itself are used, as solving takes cubic time.
"""
LOCAL_RIDGES = (1e-7, 1e-5, 1e-3)

BLOCK = 4
"""Each cell of the decoder's feature maps gives a block of BLOCK x BLOCK pixels."""
HELD_OUT_EVERY = 5
"""Every n-th of the attacker's own images is held out, to choose the best attack."""

Guess = Callable[[list[np.ndarray]], np.ndarray]
Method = Literal["linear", "local", "decoder"]


class AttackSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of the decoder's training."""

    epochs: int = 10
    batch_size: int = 32
    learning_rate: float = 3e-3
    """Peak of a one-cycle schedule. Source: Smith & Topin, arXiv:1708.07120."""
    width: int = 32
    """Number of channels in the decoder."""
    max_images: int = msgspec.field(name="max_pictures", default=1100)
    """Largest number of the attacker's own images."""
    seed: int = 0


class Decoder(nn.Module):
    """A network that reconstructs images from the tensors of a cut.

    Each tensor is float32 [N, ...]. The images are [N, C, H, W], with values of about 0..1.
    """

    def __init__(
        self, shapes: list[tuple[int, ...]], image: tuple[int, int, int], width: int
    ) -> None:
        super().__init__()
        channels, self.height, self.width = image
        self.grid = (math.ceil(self.height / BLOCK), math.ceil(self.width / BLOCK))
        self.input_layers = nn.ModuleList(
            [_input_layer(shape, self.grid, width) for shape in shapes]
        )
        self.body = nn.Sequential(
            nn.BatchNorm2d(width), nn.ReLU(),
            nn.Conv2d(width, width, 3, padding=1), nn.BatchNorm2d(width), nn.ReLU(),
            nn.Conv2d(width, channels * BLOCK**2, 3, padding=1), nn.PixelShuffle(BLOCK),
        )  # fmt: skip

    def forward(self, tensors: list[torch.Tensor]) -> torch.Tensor:
        """Tensors of a cut, float32 [N, ...] each -> images [N, C, H, W]"""
        maps = [layer(tensor) for layer, tensor in zip(self.input_layers, tensors, strict=True)]
        cells = sum(functional.interpolate(cells, self.grid, mode="bilinear") for cells in maps)
        images: torch.Tensor = self.body(cells)
        return images[:, :, : self.height, : self.width]


def _input_layer(shape: tuple[int, ...], grid: tuple[int, int], width: int) -> nn.Module:
    """A layer from one tensor to `width` feature maps.

    It is a convolution for large feature maps, and otherwise a linear layer.
    """
    if len(shape) == 3 and min(shape[1:]) * 2 >= max(grid):
        stride = max(1, round(shape[1] / grid[0]))
        return nn.Conv2d(shape[0], width, 2 * stride + 1, stride, padding=stride)
    side = (math.ceil(grid[0] / 2), math.ceil(grid[1] / 2))
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(math.prod(shape), width * math.prod(side)),
        nn.Unflatten(1, (width, *side)),
    )


class Attacker:
    """The reconstruction attack on one cut.

    It tries two kinds of ridge regression and a decoder, and `method` names the best.
    """

    def __init__(self, tensors: list[np.ndarray], images: np.ndarray, spec: AttackSpec) -> None:
        """Train on the attacker's own images, and on their tensors at the cut.

        The images are float32 [N, C, H, W] in 0..1, and each tensor is [N, ...].

        The same arguments give the same result. Raises InvalidConfig if there are fewer training
        images than one batch.
        """
        held = np.arange(len(images)) % HELD_OUT_EVERY == HELD_OUT_EVERY - 1
        if np.count_nonzero(~held) < spec.batch_size:
            raise InvalidConfig(
                f"{np.count_nonzero(~held)} images to train on do not fill one batch of"
                f" {spec.batch_size}; add the model with more"
            )

        self._scales = [_measure_scale(tensor) for tensor in tensors]
        scaled = self._standardise(tensors)
        targets = images.astype(np.float32, copy=False)
        seen, others = ([tensor[part] for tensor in scaled] for part in (~held, held))
        linear = LinearInverse(_flatten(seen), targets[~held])
        attacks: list[tuple[Method, Guess]] = [
            ("linear", partial(_guess_linearly, linear, ridge)) for ridge in RIDGES
        ]
        if all(tensor.ndim == 4 for tensor in seen):
            local = LocalInverse(seen, targets[~held])
            attacks += [("local", partial(local.guess, ridge=ridge)) for ridge in LOCAL_RIDGES]

        attacks.append(("decoder", _fit_decoder(seen, targets[~held], spec)))
        errors = [np.mean((guess(others) - targets[held]) ** 2) for _, guess in attacks]
        self.method, self._guess = attacks[int(np.argmin(errors))]

    def guess(self, tensors: list[np.ndarray]) -> np.ndarray:
        """Reconstruct images, float32 [N, C, H, W] in 0..1, from their tensors."""
        return self._guess(self._standardise(tensors))

    def _standardise(self, tensors: list[np.ndarray]) -> list[np.ndarray]:
        pairs = zip(tensors, self._scales, strict=True)
        return [((tensor - mean) / spread).astype(np.float32) for tensor, (mean, spread) in pairs]


def _flatten(tensors: list[np.ndarray]) -> np.ndarray:
    return np.concatenate([tensor.reshape(len(tensor), -1) for tensor in tensors], axis=1)


def _guess_linearly(inverse: LinearInverse, ridge: float, tensors: list[np.ndarray]) -> np.ndarray:
    return inverse.guess(_flatten(tensors), ridge)


def _fit_decoder(tensors: list[np.ndarray], images: np.ndarray, spec: AttackSpec) -> Guess:
    """Train a decoder. Returns the function from tensors to images."""
    channels, height, width = images.shape[1:]
    with use_seed(spec.seed):
        decoder = Decoder(
            [tensor.shape[1:] for tensor in tensors], (channels, height, width), spec.width
        )
        _train(
            decoder,
            [torch.from_numpy(tensor) for tensor in tensors],
            torch.from_numpy(images),
            spec,
        )

    def guess(seen: list[np.ndarray]) -> np.ndarray:
        with use_seed(spec.seed), torch.inference_mode():
            guesses: np.ndarray = (
                decoder([torch.from_numpy(tensor) for tensor in seen]).clamp(0, 1).numpy()
            )
        return guesses

    return guess


def _measure_scale(tensor: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The mean and standard deviation of each channel of [N, C, ...].

    A constant channel gets the standard deviation 1.
    """
    axes = (0, *range(2, tensor.ndim))
    mean = np.asarray(np.mean(tensor, axis=axes, dtype=np.float64, keepdims=True))
    spread = np.asarray(np.std(tensor, axis=axes, dtype=np.float64, keepdims=True))
    return mean, np.where(spread > 0, spread, 1.0)


def _train(
    decoder: Decoder, tensors: list[torch.Tensor], images: torch.Tensor, spec: AttackSpec
) -> None:
    num_batches = len(images) // spec.batch_size
    optimiser = torch.optim.AdamW(decoder.parameters(), lr=spec.learning_rate)
    schedule = torch.optim.lr_scheduler.OneCycleLR(
        optimiser, max_lr=spec.learning_rate, total_steps=spec.epochs * num_batches
    )
    for _ in range(spec.epochs):
        order = torch.randperm(len(images))[: num_batches * spec.batch_size]
        for index in torch.split(order, spec.batch_size):
            loss = functional.mse_loss(
                decoder([tensor[index] for tensor in tensors]), images[index]
            )
            optimiser.zero_grad()
            torch.autograd.backward(loss)
            optimiser.step()
            schedule.step()
    decoder.eval()
