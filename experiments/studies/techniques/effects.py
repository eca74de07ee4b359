"""The effect of a technique: its metrics off and on, and the paired differences with intervals.

A technique, such as a cache or a codec, has two settings: off and on. The code also calls them arms
or trials, and records name them as policies. They run in turns. A block is one episode of each,
with the same seed. If one of them fails, the block is left out for both.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import msgspec
import numpy as np

from drlctl.experiments.compare.evaluate import EpisodeFailure
from drlctl.experiments.results.columns import Results, pair_arms, tabulate_arms
from drlctl.experiments.results.difference import compute_difference
from drlctl.experiments.results.metrics import Figures, compute_accuracy, measure
from drlctl.experiments.results.records import Record
from drlctl.experiments.results.stats import Estimate, estimate_mean
from drlctl.experiments.studies.techniques.trials import Technique
from drlctl.runtime.errors import InvalidInput

EFFECTS_NAME = "techniques.json"


class TrialFigures(Figures, frozen=True, kw_only=True):
    """The metrics of a technique that is off or on."""

    decision: str
    """The label of the decision that all its requests have."""
    memory_used_bytes: int = msgspec.field(name="memory_bytes")
    reused_fraction: float
    sim_latency_abs_pct_error: float | None


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """The change from off to on over the same requests, with 95 % intervals.

    Values are relative to off unless stated otherwise.
    """

    latency: Estimate
    """Geometric mean of on/off over the requests, minus 1."""
    accuracy: Estimate | None
    """Absolute difference, -1..1. None if the predictions have no labels."""
    energy: Estimate | None
    """Change of the mean. None if a mean is not above 0."""
    link_bytes: float | None
    """Change of the mean over both links, without an interval.

    None if the reference sends nothing.
    """


class Effect(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of a technique."""

    technique: str
    what: str
    """What the setting "on" does, in words."""
    off: TrialFigures
    on: TrialFigures
    change: Change
    lost: tuple[EpisodeFailure, ...] = ()
    """The failed episodes of both settings; their blocks are left out."""


def compute_effects(
    techniques: Sequence[Technique],
    records: Sequence[Record],
    failures: Sequence[EpisodeFailure] = (),
) -> tuple[Effect, ...]:
    """The metrics of every technique off and on over the common requests, and the change.

    Raises InvalidInput if a technique has no common requests.
    """
    by_name = tabulate_arms(records)
    return tuple(_compute_effect(technique, by_name, failures) for technique in techniques)


def measure_setting(label: str, results: Results) -> TrialFigures:
    """The metrics of one setting."""
    return TrialFigures(decision=label, **measure(results, TrialFigures))


def compute_change(off: Results, on: Results) -> Change:
    """The change from off to on, which have the same requests."""
    if compute_accuracy(off) is not None and compute_accuracy(on) is not None:
        accuracy = compute_difference(on, off, "right")
    else:
        accuracy = None

    energy = compute_difference(on, off, "energy_joules")
    sent_off, sent_on = (
        arm.get_known("uplink_bytes").sum() + arm.get_known("wan_bytes").sum() for arm in (off, on)
    )
    return Change(
        latency=_estimate_latency_change(off, on),
        accuracy=accuracy.absolute if accuracy is not None else None,
        energy=energy.relative if energy is not None else None,
        link_bytes=float(sent_on / sent_off - 1) if sent_off > 0 else None,
    )


def _compute_effect(
    technique: Technique, by_name: Mapping[str, Results], failures: Sequence[EpisodeFailure]
) -> Effect:
    arms = [by_name[name] for name in technique.policy_names if name in by_name]
    lost = tuple(failure for failure in failures if failure.policy in technique.policy_names)
    if len(arms) < 2 or {*arms[0].seeds}.isdisjoint(arms[1].seeds):
        reasons = "; ".join(sorted({failure.error for failure in lost})) or "no episode was run"
        raise InvalidInput(
            f"{technique.name} has no block that succeeded both off and on: {reasons}"
        )

    off, on = pair_arms(arms[0], arms[1])
    return Effect(
        technique=technique.name,
        what=technique.what,
        off=measure_setting(technique.off.decision.label(), off),
        on=measure_setting(technique.on.decision.label(), on),
        change=compute_change(off, on),
        lost=lost,
    )


def _estimate_latency_change(off: Results, on: Results) -> Estimate:
    pairs = zip(off.split_by_episode("latency_s"), on.split_by_episode("latency_s"), strict=True)
    found = estimate_mean([np.log(on_s / off_s) for off_s, on_s in pairs])
    return Estimate(
        mean=math.expm1(found.mean), low=math.expm1(found.low), high=math.expm1(found.high)
    )
