"""Lossy choices: the evidence of how many answers each one changes, and the owner's allowance for them.

A decision is exact if it runs the full variant to the last exit, and sends its tensors without loss.  Its cuts do not matter.
Every other decision is a lossy choice, which combines up to three techniques: a variant, an exit and a codec.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import Decision
from drlctl.runtime.messages.common import Fraction
from drlctl.runtime.transport.codecs import is_for_pictures, is_lossless

EXITS = "exits"
"""The name of the technique that answers before the last exit."""
CODEC_SUFFIX = "-codec"
"""Suffix that distinguishes the tensor codecs `int8` and `fp16` from the model variants of the same names."""
PICTURE_CODECS = ("jpeg75", "webp30")
"""The codecs for pictures that a build tests, and that the generalist can choose."""
MIN_EXAMPLES = 10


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
    def models(self) -> tuple[str, ...]:
        """The model of each exit, if this is a task that combines several models; otherwise empty."""

    @property
    def evidence(self) -> dict[str, Evidence] | None:
        """Name of a lossy choice (`name_choice`) -> its evidence.  None for a model that comes with drlctl, and for a table."""


class Allowance(msgspec.Struct, frozen=True):
    """The losses that an owner allows: a scenario's `goals.changed_answers` and `workload.allow_lossy`."""

    share: Fraction | None = None
    """The largest share of answers that may change in any class.  None: the owner has set no limit."""
    techniques: tuple[str, ...] = ()
    """The techniques that the owner allows by name, whatever their evidence says."""
    confident_exits: bool = False
    """Whether the owner has turned on `techniques.early_exit`.  Without a share, that allows confident requests to leave early."""
    trusted: frozenset[str] = frozenset()
    """The choices that are allowed whatever their bound is.  A device's audits have proved them, or `add_unrefuted` added them."""
    withdrawn: frozenset[str] = frozenset()
    """The choices for which a device's audits overrule the evidence of the build (runtime/node/features/audits.py)."""

    @property
    def watched_share(self) -> float:
        """The limit that audits watch; 0 if no answer may change, or all may."""
        if self.share is not None and self.share < 1:
            return self.share
        return 0.0

    def add_unrefuted(self, model: JudgedModel) -> Allowance:
        """A copy that trusts the choices whose share of changed answers in the build was within the limit.  Audits may yet prove them."""
        evidence = (model.evidence or {}) if self.watched_share else {}
        names = [name for name, one in evidence.items() if one.num_changed <= self.watched_share * one.num_examples]
        return msgspec.structs.replace(self, trusted=frozenset(names))

    def allows(self, model: JudgedModel, decision: Decision) -> bool:
        """Whether a policy, a fallback or a hedge may take the decision.

        It may in each of these cases:
        1. All answers may change.  Or the model comes with drlctl, and the owner has set neither a share nor techniques.
        2. The owner allows every technique that the decision uses.  An exact decision uses none.
           An owner who combines models into a task thereby allows its exits, which are the smaller models.
        3. The decision's lossy choice is trusted.
        4. The choice's bound is within the share, and audits have withdrawn neither the choice nor a part of it.
        """
        evidence = model.evidence
        is_shipped = evidence is None and not model.models  # no task comes with drlctl, and an earlier drlctl kept no evidence for one
        if self.share == 1 or (is_shipped and self.share is None and not self.techniques):
            return True
        used = find_techniques(model, decision)
        leaves_if_confident = decision.early_exit and decision.exit == len(model.exit_ends) - 1
        may_exit = model.models or (leaves_if_confident and self.confident_exits and self.share is None)
        if all(name in self.techniques or (name == EXITS and may_exit) for name in used):
            return True
        choice = name_choice(used)
        found = (evidence or {}).get(choice)
        has_failed_part = any(set(name.split(", ")) <= set(used.values()) for name in self.withdrawn)
        return choice in self.trusted or (found is not None and found.bound <= (self.share or 0) and not has_failed_part)

    def check(self, model: JudgedModel) -> None:
        """Raise InvalidConfig for a share that a task cannot keep."""
        if model.models and self.share not in (None, 1) and EXITS not in self.techniques:
            raise InvalidConfig(
                "goals.changed_answers cannot limit a task, whose devices have only the smallest model; serve the largest model"
                " alone, or accept the answers of the smaller ones with --set 'workload.allow_lossy=[\"exits\"]'"
            )


DEFAULT_ALLOWANCE = Allowance()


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
