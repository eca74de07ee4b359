"""Tasks of secure aggregation: all steps that need secret keys."""

from __future__ import annotations

import msgspec

from drlctl.runtime.messages import KeyBook, KeyPair, KeyShares, MaskKeys, Revealed, Round, Survivors
from drlctl.runtime.protocol.events import TrainingResult, TrainingTask


class AnswerMasking(TrainingTask, frozen=True, kw_only=True):
    """Answer a masking message from the server. A Round creates new keys and discards the secrets of the last one."""

    job: str
    round: int
    message: Round | KeyBook | Survivors


class MaskingAnswered(TrainingResult, frozen=True, kw_only=True):
    """The message to send to the server, or an error."""

    job: str
    round: int
    message: MaskKeys | KeyShares | Revealed | None = None
    error: str = ""


class Unmask(msgspec.Struct, frozen=True, kw_only=True):
    """Part of the server's Aggregate: the data needed to unmask the sum."""

    threshold: int
    numbers: dict[str, int]
    """Numbers of the sampled clients."""
    weights: dict[str, float]
    """Weights of their updates in the sum."""
    keys: dict[int, KeyPair]
    sharers: tuple[int, ...]
    revealed: dict[int, Revealed]
