"""Lossy choices: their measured agreement with the full model, and when the owner allows them.

A decision is exact if it runs the full variant to the last exit, and sends its tensors without loss.  Its cuts do not matter.
Every other decision is a lossy choice, which combines up to three techniques: a variant, an exit and a codec.
"""

from __future__ import annotations

import math
from typing import Protocol

import msgspec

from drlctl.runtime.messages import Decision
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.transport.codecs import is_for_pictures, is_lossless

EXITS = "exits"
"""The name of the technique that answers before the last exit."""
ALL_TECHNIQUES = "all"
MIN_AGREEMENT = 1 / 3
"""Graceful degradation never uses a choice that agrees with the full model less often.  A late response is worth more."""
CODEC_SUFFIX = "-codec"
"""Suffix that distinguishes the tensor codecs `int8` and `fp16` from the model variants of the same names."""
PICTURE_CODECS = ("jpeg75", "webp30")
"""The codecs for pictures that a build tests, and that the generalist can choose."""
MIN_EXAMPLES = 10
"""Graceful degradation never uses a technique for which fewer examples count, because it may be blind."""


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """The answers of one lossy choice, compared with the exact ones (runtime/models/building/evidence.py)."""

    techniques: tuple[str, ...]
    """The names with which an owner allows the choice."""
    num_examples: int
    """The examples that count.  An empty frame counts only if the choice changes its prediction."""
    num_changed: int
    saved_time: float
    """The share of the reference time that the choice saves."""
    saved_traffic: float
    """The share that the choice saves of the bytes that the codec encodes."""

    @property
    def agreement(self) -> float:
        """The share of unchanged predictions; 0 if no example counts."""
        return (self.num_examples - self.num_changed) / max(1, self.num_examples)

    @property
    def flaw(self) -> str:
        """Why graceful degradation does not use the choice; empty if it may."""
        if self.num_examples < MIN_EXAMPLES:
            return f"only {self.num_examples} examples could show that it is blind, and {MIN_EXAMPLES} are needed"
        if self.agreement < MIN_AGREEMENT:
            return f"it agrees with the full model on only {self.agreement:.0%} of the examples"
        return ""


class JudgedModel(Protocol):
    """The facts about a model that are needed to judge its lossy choices.  Both a manifest and a profile provide them."""

    @property
    def full_variant(self) -> str:
        """The exact variant."""

    @property
    def exit_ends(self) -> tuple[int, ...]:
        """Number of stages before each exit."""

    @property
    def evidence(self) -> dict[str, Evidence] | None:
        """Name of a lossy choice (`name_choice`) -> its evidence.  None for a model that comes with drlctl, and for a table."""


class Allowance(msgspec.Struct, frozen=True):
    """The losses that an owner allows: a scenario's `goals.degrade`, `workload.allow_lossy` and `techniques.early_exit`."""

    degrades: bool | None = None
    """Whether graceful degradation is on.  None: the owner has not said."""
    techniques: tuple[str, ...] = ()
    """The techniques that the owner has named, which are allowed at any time."""
    confident_exits: bool = False
    """Whether confident requests may leave at an early exit at any time."""
    withdrawn: frozenset[str] = frozenset()
    """The choices that have collapsed in a device's audits (runtime/node/features/audits.py)."""

    def classify(self, model: JudgedModel, decision: Decision) -> LossLevel:
        """When a policy, a fallback or a hedge may take a decision.  By default, a model that comes with drlctl may use any."""
        used = find_techniques(model, decision)
        if not used:
            return LossLevel.EXACT
        if ALL_TECHNIQUES in self.techniques or (model.evidence is None and self.degrades is None and not self.techniques):
            return LossLevel.NAMED
        may_exit = self.confident_exits and decision.early_exit and decision.exit == len(model.exit_ends) - 1
        if all(name in self.techniques or (name == EXITS and may_exit) for name in used):
            return LossLevel.NAMED
        is_withdrawn = any(set(name.split(", ")) <= set(used.values()) for name in self.withdrawn)
        is_flawed = any(each.flaw for name, each in (model.evidence or {}).items() if name in used.values())
        if self.degrades and not (is_withdrawn or is_flawed) and (estimate_agreement(model, decision) or 1) >= MIN_AGREEMENT:
            return LossLevel.DEGRADED
        return LossLevel.FORBIDDEN

    def allows(self, model: JudgedModel, decision: Decision) -> bool:
        """Whether a decision may ever be taken."""
        return self.classify(model, decision) < LossLevel.FORBIDDEN


DEFAULT_ALLOWANCE = Allowance()


def estimate_agreement(model: JudgedModel, decision: Decision) -> float | None:
    """The share of a decision's predictions that equal the full model's; None unless the build has measured all its techniques.

    Techniques count as independent.  Each gets half a disagreement more (Jeffreys' prior), so that none ranks with the full model.
    """
    names = find_techniques(model, decision).values()
    evidence = model.evidence
    if evidence is None or any(name not in evidence for name in names):
        return None
    return math.prod(1 - (evidence[name].num_changed + 0.5) / (evidence[name].num_examples + 1) for name in names)


def find_techniques(model: JudgedModel, decision: Decision) -> dict[str, str]:
    """The name of each lossy technique in a decision -> the form in which the decision uses it.  Empty for an exact decision.

    Example: {"int8": "int8", "exits": "exit 0"} for the variant int8 up to exit 0.
    """
    used = {}
    if decision.variant != model.full_variant:
        used[decision.variant] = decision.variant
    if decision.early_exit:
        used[EXITS] = f"exits 0-{decision.exit}"
    elif decision.exit < len(model.exit_ends) - 1:
        used[EXITS] = f"exit {decision.exit}"
    if not is_lossless(decision.codec):
        name = name_codec(decision.codec)
        used[name] = name
    return used


def name_codec(codec: str) -> str:
    """The technique's name for a lossy codec.  A picture codec like `webp30` keeps its name; `int8+zstd` gives `int8-codec`."""
    if is_for_pictures(codec):
        return codec
    return codec.partition("+")[0] + CODEC_SUFFIX


def name_choice(techniques: dict[str, str]) -> str:
    """The name of a lossy choice, such as "int8, exit 0", from the result of `find_techniques`."""
    return ", ".join(techniques.values())
