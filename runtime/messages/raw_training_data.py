"""Messages of split training and of centralised training, in which activations or examples leave the clients.

Split training, one step:

server ──part──► device ──activations──► server ──gradients──► device ──activations──► ... ──part──► server ──done──► device
with labels on the device:      ... ──logits──► device ──logit_gradients──► server ──gradients──► ...
"""

from __future__ import annotations

from typing import Literal

from drlctl.runtime.messages.common import Count, NotNegative, Tagged

Leg = Literal["part", "activations", "logits", "logit_gradients", "gradients", "done"]
"""Content of a SplitStep. `part`: the weights of the device's stages. `done`: the server has received them."""


class SplitStep(Tagged, kw_only=True):
    """One message of one training step between device and server. float32 tensors follow, none with `done`.

    `part`: the weights of the device's stages [P]. `activations`: the tensors of the cut, [N, ...] each, then labels int64 [N] unless
    they stay on the device. Gradients have the order of the tensors that they belong to.
    """

    request_id: int
    """The id of the transfer, which its Ack repeats."""
    job: str
    client: str
    round: Count
    step: Count
    """Index from 0. In the device's `part` message, the number of steps taken."""
    leg: Leg
    tau: int = 1
    """Steps of this round (tau)."""
    loss: float | None = None
    """With `logit_gradients`: the loss, which the device computed."""
    dwell_s: NotNegative = 0.0
    """Time since the message that this one answers arrived."""
    metrics: dict[str, float] = {}
    """With the device's `part` message: its measurements."""

    def __post_init__(self) -> None:
        if self.step > self.tau:
            raise ValueError(f"step must be at most tau, got step {self.step} of {self.tau}")


# ----------------------------------------------------------------
# Centralised training: clients upload their examples in chunks, and only those that the server does not have yet.
#
# client ──Join──► server ──Wanted──► client ──Upload──► server ──Wanted──► ... ──Wanted (all)──► client ──Uploaded──► server


class Wanted(Tagged, kw_only=True):
    """Server to client: send the examples from index `first` on. The server has those before it."""

    job: str
    client: str
    first: Count


class Upload(Tagged, kw_only=True):
    """Client to server: some of its examples. Two tensors follow: images [N, 1, ...] and labels int64 [N]."""

    request_id: int
    """The id of the transfer, which its Ack repeats."""
    job: str
    client: str
    first: int
    """Index of the first example in this message."""
    total: int
    """Number of the client's examples."""

    def __post_init__(self) -> None:
        if not 0 <= self.first < self.total:
            raise ValueError(f"expected 0 <= first < total, got {self.first} and {self.total}")


class Uploaded(Tagged, kw_only=True):
    """Client to server: all examples are uploaded. `joules` is the energy for sending since the last such message."""

    job: str
    client: str
    joules: NotNegative
