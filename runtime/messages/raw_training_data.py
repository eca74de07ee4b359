"""Calls of split and centralised training, in which activations or examples leave the clients."""

from __future__ import annotations

from typing import Literal

from drlctl.runtime.messages.common import Count, NotNegative, Tagged

Leg = Literal[
    "weights", "part", "activations", "logits", "logit_gradients", "gradients", "update", "restart"
]
"""Content of a SplitStep (runtime/training/split/tasks.py).

`restart`: the device has lost the round's state.
"""


class SplitStep(Tagged, kw_only=True, omit_defaults=True):
    """One message of a training step between device and server.

    It is followed by float32 tensors, except with `restart`.

    `part`: the weights of the device's stages [P]. `activations`: the tensors of the cut, [N, ...]
    each, then labels int64 [N] unless they stay on the device. Gradients have the order of the
    tensors that they belong to.
    """

    round: Count
    step: Count
    """Index from 0. A reply repeats that of its call."""
    leg: Leg
    tau: int = 1
    """Steps of this round (tau)."""
    loss: float | None = None
    """The loss of the step, from the side that has the labels."""
    compute_s: NotNegative = 0.0
    joules: NotNegative = 0.0
    """The device's modelled energy since its last message."""

    def __post_init__(self) -> None:
        if self.step > self.tau:
            raise ValueError(f"step must be at most tau, got step {self.step} of {self.tau}")


class Wanted(Tagged, kw_only=True):
    """Server to client in centralised training: send some examples from index `first` on.

    The server has those before it.
    """

    first: Count


class Upload(Tagged, kw_only=True):
    """The reply to Wanted.

    Two tensors follow, unless the server has all examples: images [N, 1, ...] and labels int64 [N].
    """

    joules: NotNegative
    """Modelled energy of the uploads since the last such message."""
