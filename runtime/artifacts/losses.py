"""Lossy choices: their measured agreement with the full model, and when the owner allows them.

A decision is exact if it runs the full variant to the last exit, and sends its tensors without
loss. Its cuts do not matter. Every other decision is a lossy choice, which combines up to three
techniques: a variant, an exit and a codec. A cascade has the techniques of its first step. Errors
of techniques are not independent, so each combination is measured as a whole.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from drlctl.runtime.messages import Decision
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.transport.codecs import is_for_images, is_for_video, is_lossless

EXITS = "exits"
"""The name of the technique that answers before the last exit."""
CONFIDENT_EXITS = "confident-exits"
"""The part of EXITS in which a request leaves only at an exit that is confident."""
CASCADE = "cascade"
"""Marks the response of a cascade's first step, which has passed the test of its risk."""
ALL_TECHNIQUES = "all"
DEFAULT_AGREEMENT = 0.99
"""The target by which a build judges early exits.

It also stands in for `cascade_below` of version 0.3.0.
"""
MIN_AGREEMENT = 1 / 3
"""Graceful degradation never uses a choice that agrees with the full model less often.

A late response is worth more.
"""
CODEC_SUFFIX = "-codec"
"""Distinguishes the tensor codecs `int8` and `fp16` from the model variants of the same names."""
SHARP_JPEG, FINE_JPEG, FINE_WEBP, COARSE_WEBP = "jpeg90", "jpeg75", "webp75", "webp30"
IMAGE_CODECS = (SHARP_JPEG, FINE_JPEG, FINE_WEBP, COARSE_WEBP)
"""The codecs for images that a build tests, from the largest to the smallest.

JPEG encodes four times as fast as WebP, so a slow device needs both formats.
"""
MIN_EXAMPLES = 10
"""The fewest examples that must count before graceful degradation may use a technique.

With fewer, the comparison may miss the technique's errors.
"""


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """The predictions of one lossy choice, compared with the exact ones.

    runtime/models/building/evidence.py makes the comparison.
    """

    techniques: tuple[str, ...]
    """The names with which an owner allows the choice."""
    num_examples: int
    """The examples that count. An empty frame counts only if the choice changes its prediction."""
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
            return (
                f"only {self.num_examples} examples could show that it is blind, and {MIN_EXAMPLES}"
                " are needed"
            )
        if self.agreement < MIN_AGREEMENT:
            return f"it agrees with the full model on only {self.agreement:.0%} of the examples"
        return ""


class JudgedModel(Protocol):
    """The facts about a model that are needed to judge its lossy choices.

    Both a manifest and a profile provide them.
    """

    @property
    def full_variant(self) -> str:
        """The exact variant."""

    @property
    def exit_ends(self) -> tuple[int, ...]:
        """Number of stages before each exit."""

    @property
    def evidence(self) -> dict[str, Evidence] | None:
        """Name of a lossy choice (`name_choice`) -> its evidence.

        None for a model that comes with drlctl, and for a table.
        """


class Allowance(msgspec.Struct, frozen=True):
    """The losses that an owner allows in [lossy]."""

    degrades: bool | None = None
    """Whether graceful degradation may use all techniques. None: the owner has not said."""
    techniques: tuple[str, ...] = ()
    """The techniques that are allowed at any time."""
    confident_exits: bool = False
    """Whether CONFIDENT_EXITS is among them."""
    withdrawn: frozenset[str] = frozenset()
    """The choices that have collapsed in a device's audits (runtime/node/features/audits.py)."""
    degrading: tuple[str, ...] = ()
    """The techniques of graceful degradation, if it may use only some."""
    targeted: tuple[str, ...] = ()
    """The techniques that are allowed at any time in the choices that reach `agreement`."""
    agreement: float = 0.0
    """The target of cascades; 0 if there are none."""

    @property
    def has_degradation(self) -> bool:
        """Whether graceful degradation is on."""
        return bool(self.degrades or self.degrading)

    def classify(self, model: JudgedModel, decision: Decision) -> LossLevel:
        """When a policy, a fallback or a backup may take a decision.

        By default, a model that comes with drlctl may use any.
        """
        used = find_techniques(model, decision)
        if not used:
            return LossLevel.EXACT
        is_cascade = decision.first is not None
        if is_cascade and not self.agreement:
            return LossLevel.FORBIDDEN
        if model.evidence is None and self.degrades is None and not self.techniques:
            return LossLevel.NAMED

        is_measured = model.evidence is None or name_choice(used) in model.evidence
        # A release measures a codec that the owner has named, on the full model.
        codec = name_codec(decision.codec)
        is_named_codec = list(used) == [codec] and codec in self.techniques
        may_be_named = is_measured or is_named_codec
        if may_be_named and self._permits(self.techniques, model, decision, used):
            return LossLevel.NAMED
        if not is_measured:
            return LossLevel.FORBIDDEN

        if self._is_targeted(model, decision, used):
            return LossLevel.NAMED
        if self._may_degrade(model, decision, used):
            return LossLevel.DEGRADED
        return LossLevel.FORBIDDEN

    def allows(self, model: JudgedModel, decision: Decision) -> bool:
        """Whether a decision may ever be taken."""
        return self.classify(model, decision) < LossLevel.FORBIDDEN

    def _permits(
        self, names: tuple[str, ...], model: JudgedModel, decision: Decision, used: dict[str, str]
    ) -> bool:
        """Whether `names` covers all the techniques that a decision has `used`."""
        if ALL_TECHNIQUES in names:
            return True

        is_confident = decision.early_exit and decision.exit == len(model.exit_ends) - 1
        may_exit = is_confident and (self.confident_exits or CONFIDENT_EXITS in names)
        return all(name in names or (name == EXITS and may_exit) for name in used)

    def _is_targeted(self, model: JudgedModel, decision: Decision, used: dict[str, str]) -> bool:
        """Whether a decision uses only `targeted` techniques, and is a cascade or agrees enough."""
        if not self.targeted:
            return False

        is_cascade = decision.first is not None
        agreement = estimate_agreement(model, decision)
        if agreement is None:
            agreement = 0.0
        reaches_target = is_cascade or agreement >= self.agreement
        return reaches_target and self._permits(self.targeted, model, decision, used)

    def _may_degrade(self, model: JudgedModel, decision: Decision, used: dict[str, str]) -> bool:
        """Whether graceful degradation may take a decision."""
        is_withdrawn = any(set(name.split(", ")) <= set(used.values()) for name in self.withdrawn)
        evidence = (model.evidence or {}).get(name_choice(used))
        is_flawed = evidence is not None and bool(evidence.flaw)
        if is_withdrawn or is_flawed:
            return False

        if self.degrades:
            return True
        if not self.degrading:
            return False
        names = (*self.degrading, *self.techniques, *self.targeted)
        return self._permits(names, model, decision, used)


DEFAULT_ALLOWANCE = Allowance()


def estimate_agreement(model: JudgedModel, decision: Decision) -> float | None:
    """The share of a decision's predictions that equal the full model's.

    The result is None for a cascade, and unless the build has measured it. A lossy choice gets half
    a disagreement more (Jeffreys' prior), so that none ranks with the full model. A combination
    counts as no better than any of its techniques. It has fewer examples, so chance would often
    rank it above them.
    """
    if model.evidence is None or decision.first is not None:
        return None
    used = find_techniques(model, decision)
    if not used:
        return 1.0
    if name_choice(used) not in model.evidence:
        return None

    measured = (
        model.evidence[name]
        for name in {name_choice(used), *used.values()}
        if name in model.evidence
    )
    return min(1 - (each.num_changed + 0.5) / (each.num_examples + 1) for each in measured)


def find_techniques(model: JudgedModel, decision: Decision) -> dict[str, str]:
    """The name of each lossy technique in a decision -> the form in which the decision uses it.

    Empty for an exact decision.

    Example: {"int8": "int8", "exits": "exit 0"} for the variant int8 up to exit 0.
    """
    variant, exit = decision.first or (decision.variant, decision.exit)
    used = {}
    if variant != model.full_variant:
        used[variant] = variant
    if decision.early_exit:
        used[EXITS] = f"exits 0-{exit}"
    elif exit < len(model.exit_ends) - 1:
        used[EXITS] = f"exit {exit}"
    if not is_lossless(decision.codec):
        name = name_codec(decision.codec)
        used[name] = name
    return used


def select_image_codecs(evidence: dict[str, Evidence] | None) -> tuple[str, ...]:
    """The codecs for images that a model's policy has by default, the smallest last.

    Every model has FINE_JPEG and COARSE_WEBP, and the others if its build has tested them.
    """
    usable = {FINE_JPEG, COARSE_WEBP, *(evidence or ())}
    return tuple(codec for codec in IMAGE_CODECS if codec in usable)


def name_codec(codec: str) -> str:
    """The technique's name for a lossy codec.

    A codec like `webp30` or `h264-30` keeps its name; `int8+zstd` gives `int8-codec`.
    """
    if is_for_images(codec) or is_for_video(codec):
        return codec
    return codec.partition("+")[0] + CODEC_SUFFIX


def name_choice(techniques: dict[str, str]) -> str:
    """The name of a lossy choice, such as "int8, exit 0", from the result of `find_techniques`."""
    return ", ".join(techniques.values())
