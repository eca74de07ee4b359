"""The effect of a technique: its metrics off and on, and the paired differences with their intervals.

Both settings of a technique run on the same requests in turns, block by block.  If an episode of one setting fails, the block is left out
for both.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

import msgspec
import numpy as np

from drlctl.experiments.results.metrics import Figures, accuracy, is_right, measure, waited_s
from drlctl.experiments.results.records import Record
from drlctl.experiments.results.stats import Estimate, mean_interval, paired_difference, paired_saving, paired_series
from drlctl.experiments.running.evaluate import EpisodeFailure
from drlctl.experiments.running.sim_to_live import by_policy
from drlctl.experiments.studies.techniques.trials import Technique
from drlctl.runtime.errors import InvalidInput


class Setting(Figures, frozen=True, kw_only=True):
    """The metrics of a technique that is off or on."""

    decision: str
    memory_used_bytes: int = msgspec.field(name="memory_bytes")
    reused_fraction: float
    sim_latency_abs_pct_error: float | None


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """On minus off over the same requests with 95 % intervals, as a share of off's value unless said otherwise."""

    latency: Estimate
    """Geometric mean of on/off over the requests, minus 1."""
    accuracy: Estimate | None
    """Absolute difference, -1..1.  None if the answers have no labels."""
    energy: Estimate | None
    """Change of the mean.  None if a mean is not above 0."""
    link_bytes: float | None
    """Change of the mean over both links, without an interval.  None if the reference sends nothing."""


class Effect(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of a technique."""

    technique: str
    what: str
    off: Setting
    on: Setting
    change: Change
    lost: tuple[EpisodeFailure, ...] = ()
    """The failed episodes of both settings; their blocks are left out."""


def effects(techniques: Sequence[Technique], records: Sequence[Record], failures: Sequence[EpisodeFailure] = ()) -> tuple[Effect, ...]:
    """The metrics of every technique off and on over the common requests, and the change.

    Raises InvalidInput if a technique has no common requests.
    """
    by_name = by_policy(records)
    return tuple(_effect(technique, by_name, failures) for technique in techniques)


def setting_of(label: str, records: Sequence[Record]) -> Setting:
    """The metrics of one setting's records, at least one."""
    return Setting(decision=label, **measure(records, Setting))


def change_of(off: Sequence[Record], on: Sequence[Record]) -> Change:
    """The change from off to on over the common requests.  Raises InvalidInput if there are none."""
    labelled = accuracy(off) is not None and accuracy(on) is not None
    saved = paired_saving(_values(on, _joules), _values(off, _joules))
    sent = [np.mean([sum(record.link_bytes) for record in records]) for records in (off, on)]
    return Change(
        latency=_latency_change(_values(off, waited_s), _values(on, waited_s)),
        accuracy=paired_difference(_values(on, is_right), _values(off, is_right)) if labelled else None,
        energy=-saved if saved is not None else None,
        link_bytes=float(sent[1] / sent[0] - 1) if sent[0] > 0 else None,
    )


def lost_notice(effects: Sequence[Effect]) -> list[str]:
    """One line for each failed episode, and a note on the consequence."""
    lost = [f"failed: {failure.policy}, seed {failure.seed}: {failure.error}" for effect in effects for failure in effect.lost]
    return [*lost, "the metrics of these techniques cover only the blocks that succeeded for both settings"] if lost else []


def _effect(technique: Technique, by_name: Mapping[str, Sequence[Record]], failures: Sequence[EpisodeFailure]) -> Effect:
    off, on = (by_name.get(name, ()) for name in technique.policy_names)
    lost = tuple(failure for failure in failures if failure.policy in technique.policy_names)
    shared = {record.key for record in off} & {record.key for record in on}
    if not shared:
        reasons = "; ".join(sorted({failure.error for failure in lost})) or "no episode was by_name"
        raise InvalidInput(f"{technique.name} has no block that succeeded both off and on: {reasons}")
    off, on = ([record for record in records if record.key in shared] for records in (off, on))
    return Effect(
        technique=technique.name,
        what=technique.what,
        off=setting_of(technique.off.decision.label(), off),
        on=setting_of(technique.on.decision.label(), on),
        change=change_of(off, on),
        lost=lost,
    )


def _latency_change(off: dict[tuple[int, int], float], on: dict[tuple[int, int], float]) -> Estimate:
    logs = [np.log(pairs[:, 1] / pairs[:, 0]) for pairs in paired_series(off, on)]
    found = mean_interval(logs)
    return Estimate(mean=math.expm1(found.mean), low=math.expm1(found.low), high=math.expm1(found.high))


def _values(records: Sequence[Record], value: Callable[[Record], float]) -> dict[tuple[int, int], float]:
    return {record.key: float(value(record)) for record in records}


def _joules(record: Record) -> float:
    return record.energy_joules
