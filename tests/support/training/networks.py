"""Small classifiers of 8 readings into 4 classes, with the habits of real networks."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrizations, prune

WIDTH, NUM_CLASSES = 8, 4


class Plain(nn.Module):
    """Subclasses change `prepare`, `extract` or `finish`."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.Linear(WIDTH, WIDTH, bias=False), nn.BatchNorm1d(WIDTH), nn.Tanh(), nn.Dropout(0.1)
        )
        self.head = nn.Linear(WIDTH, NUM_CLASSES)

    def forward(self, readings: torch.Tensor) -> Any:
        hidden = self.extract(self.prepare(readings))
        return self.finish(self.head(hidden), hidden)

    def prepare(self, readings: torch.Tensor) -> torch.Tensor:
        return readings

    def extract(self, readings: torch.Tensor) -> torch.Tensor:
        return self.body(readings)

    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        return logits

    def compute_loss(self, output: Any, labels: torch.Tensor) -> torch.Tensor:
        """The loss that the network's author would write."""
        return functional.cross_entropy(output, labels)

    def age(self) -> None:
        """Give it the state of a network that has been trained before."""


# ---------------------------------------------------------------- outputs


class SoftmaxInServing(Plain):
    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        return logits if self.training else logits.softmax(1)


class BothInServing(Plain):
    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        return logits if self.training else (logits.softmax(1), hidden)


class SigmoidInServing(Plain):
    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        return logits / 100 + 0.5 if self.training else logits.sigmoid()


class LogSoftmaxInTraining(Plain):
    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        return logits.log_softmax(1) if self.training else logits.softmax(1)

    def compute_loss(self, output: Any, labels: torch.Tensor) -> torch.Tensor:
        return functional.nll_loss(output, labels)


class AlwaysSoftmax(Plain):
    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        return logits.softmax(1)

    def compute_loss(self, output: Any, labels: torch.Tensor) -> torch.Tensor:
        return functional.nll_loss(output.log(), labels)


class SoftmaxInTraining(AlwaysSoftmax):
    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        return logits.softmax(1) if self.training else logits


class AuxiliaryFirst(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.auxiliary = nn.Linear(WIDTH, NUM_CLASSES)

    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        auxiliary = self.auxiliary(hidden)  # it runs last, in both modes
        return (auxiliary, hidden, logits) if self.training else logits

    def compute_loss(self, output: Any, labels: torch.Tensor) -> torch.Tensor:
        return functional.cross_entropy(output[2], labels)


class MeanOfHeads(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.other = nn.Linear(WIDTH, NUM_CLASSES)

    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        other = self.other(hidden)
        return (logits, other) if self.training else (logits + other) / 2

    def compute_loss(self, output: Any, labels: torch.Tensor) -> torch.Tensor:
        return torch.stack([functional.cross_entropy(each, labels) for each in output]).sum()


class SharperInTraining(Plain):
    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        return 3 * logits if self.training else logits


class OnlyFeaturesInTraining(Plain):
    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        return hidden[:, :NUM_CLASSES] if self.training else logits


class Ambiguous(Plain):
    def finish(self, logits: torch.Tensor, hidden: torch.Tensor) -> Any:
        return (-logits, logits) if self.training else logits


# ---------------------------------------------------------------- buffers


class Constants(Plain):
    """A scale from its data, a pruning mask, and an order of the readings."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("scale", torch.ones(WIDTH))
        self.register_buffer("order", torch.arange(WIDTH))
        self.register_buffer("is_used", torch.ones(WIDTH, dtype=torch.bool))
        prune.identity(self.body[0], "weight")

    def prepare(self, readings: torch.Tensor) -> torch.Tensor:
        return (readings * self.is_used / self.scale)[:, self.order]

    def age(self) -> None:
        self.scale.uniform_(0.5, 2.0)
        self.order.copy_(self.order.flip(0))
        self.is_used[0] = False
        self.body[0].weight_mask[0, :4] = 0


class Attention(Plain):
    """With a saved mask of infinities, and a table in float64."""

    def __init__(self) -> None:
        super().__init__()
        self.attention = nn.MultiheadAttention(2, 1, bias=False, batch_first=True)
        self.register_buffer("mask", torch.full((4, 4), -torch.inf).triu(1))
        self.register_buffer("places", torch.linspace(0, 0.1, WIDTH, dtype=torch.float64))

    def prepare(self, readings: torch.Tensor) -> torch.Tensor:
        tokens = (readings + self.places.float()).reshape(-1, 4, 2)
        return readings + self.attention(tokens, tokens, tokens, attn_mask=self.mask)[0].flatten(1)


class OwnStatistics(Plain):
    """It replaces a running mean in each step, and sets a gain from its first batch ever."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(WIDTH))
        self.register_buffer("gain", torch.ones(()))
        self.register_buffer("num_steps", torch.tensor(0))

    def prepare(self, readings: torch.Tensor) -> torch.Tensor:
        if self.training:
            if not self.num_steps:
                self.gain.copy_(1 / readings.std())
            self.num_steps += 1
            self.mean = 0.9 * self.mean + 0.1 * readings.mean(0)
        return (readings - self.mean) * self.gain

    def age(self) -> None:
        self.num_steps.fill_(100)


class RarelyWritten(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(WIDTH))

    def prepare(self, readings: torch.Tensor) -> torch.Tensor:
        if self.training and len(readings) > 2:
            self.mean.lerp_(readings.mean(0), 0.1)
        return readings - self.mean


class Normalisations(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.body[0] = parametrizations.spectral_norm(self.body[0])
        self.body[1] = nn.BatchNorm1d(WIDTH, momentum=None)

    def age(self) -> None:
        self.body[1].num_batches_tracked.fill_(10)


class Growing(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("seen", torch.zeros(1, WIDTH))

    def prepare(self, readings: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.seen = torch.cat([self.seen, readings])
        return readings


# ---------------------------------------------------------------- the order of layers


class Interleaved(Plain):
    """It runs linears.a, norms.0, linears.b, norms.1, body and head."""

    def __init__(self) -> None:
        super().__init__()
        self.norms = nn.Sequential(nn.BatchNorm1d(WIDTH), nn.BatchNorm1d(WIDTH))
        self.linears = nn.ModuleDict({name: nn.Linear(WIDTH, WIDTH) for name in "ba"})
        self.unused = nn.Linear(WIDTH, WIDTH)

    def prepare(self, readings: torch.Tensor) -> torch.Tensor:
        hidden = readings.to(self.head.weight.dtype)
        hidden = self.norms[0](functional.linear(hidden, self.linears["a"].weight).tanh())
        return self.norms[1](self.linears["b"](hidden).tanh())


class Skipping(Plain):
    """It runs first, skipped, body and head. Small batches skip one layer in training."""

    def __init__(self) -> None:
        super().__init__()
        self.skipped = nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.BatchNorm1d(WIDTH))
        self.first = nn.Linear(WIDTH, WIDTH)

    def prepare(self, readings: torch.Tensor) -> torch.Tensor:
        hidden = self.first(readings).tanh()
        if self.training and len(readings) == 2:
            return hidden
        return hidden + self.skipped(hidden)
