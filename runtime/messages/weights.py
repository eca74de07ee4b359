"""Messages that carry a job's first and last weights, and those that carry large tensors in parts.

The weights of a model, at the start:

    session ──FitStart──► server ──WeightsQuery──► session ──Weights──► server

The result:

    session ──WeightsQuery──► server ──Weights──► session

Large tensors, which the message itself then follows without them:

    sender ──TensorPart──► receiver ──PartTaken──► sender ...
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from drlctl.runtime.messages.common import Count, Tagged, TensorSpec


class WeightsQuery(Tagged, kw_only=True):
    """Asks for the job's Weights."""

    request_id: int
    job: str


class Weights(Tagged, kw_only=True):
    """The reply to WeightsQuery.

    The trained weights follow as float32 [P], and the frozen ones as float32 [F], which may be
    empty.
    """

    request_id: int
    job: str


class TensorPart(Tagged, kw_only=True):
    """Some bytes of the tensors of a later message. They follow as uint8 [n]."""

    job: str
    transfer: int
    """The `request_id` of the message that the tensors belong to."""
    number: Count
    tensors: Annotated[tuple[TensorSpec, ...], msgspec.Meta(max_length=128)] = ()
    """All tensors of the message. Only part 0 has them."""


class PartTaken(Tagged, kw_only=True):
    """The reply to TensorPart."""

    job: str
    transfer: int
    takes_large_parts: bool = False
    """Whether the receiver takes parts of any size, and not only those of 256 kB."""
