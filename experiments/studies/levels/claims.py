"""Claims about higher levels of edge intelligence, compared with the measurements.

Source of the claims: Zhou et al., Proceedings of the IEEE 107(8), 2019, after the six-level rating.  At a higher level less data is
offloaded over a shorter path, so transmission is faster, privacy is better and the WAN costs less.  Computing takes more time and energy.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Literal

import msgspec

from drlctl.experiments.studies.levels.measures import LevelSummary
from drlctl.experiments.studies.levels.scale import LEVELS, goes_back

COUNTED = frozenset(("offloaded_bytes", "num_links", "wan_bytes", "exposed"))
COUNT_TOLERANCE = 0.01
"""For counts, because headers differ by some bytes."""

Part = Literal["training", "inference"]
PARTS: tuple[Part, ...] = ("training", "inference")
TIME_TOLERANCE: dict[Part, float] = {"training": 0.15, "inference": 0.05}
"""For times and energies: smaller changes, as a share of the larger value, count as none.  On a busy host, equal training jobs differ by
up to 13 %, and medians over a hundred requests by less than 3 %."""


ClaimVerdict = Literal["borne out", "only from end to end", "not borne out"]


class Claim(msgspec.Struct, frozen=True, kw_only=True):
    """A quantity that rises or falls with the level."""

    quantity: str
    """A field of `Measures`."""
    words: str
    rises: bool


CLAIMS = (
    Claim(quantity="offloaded_bytes", words="the amount offloaded falls", rises=False),
    Claim(quantity="num_links", words="offloaded data takes a shorter path", rises=False),
    Claim(quantity="transfer_s", words="transfer latency falls", rises=False),
    Claim(quantity="wan_bytes", words="WAN cost falls", rises=False),
    Claim(quantity="exposed", words="privacy rises: less data is exposed", rises=False),
    Claim(quantity="compute_s", words="compute latency rises", rises=True),
    Claim(quantity="device_joules", words="device energy rises", rises=True),
)


class LevelStep(msgspec.Struct, frozen=True, kw_only=True):
    """The change from one level to the next."""

    before: str
    """Keys of the levels."""
    after: str
    values: tuple[float, float]


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """The conclusion on a claim, for training or inference."""

    claim: str
    quantity: str
    part: Part
    verdict: ClaimVerdict
    """`only from end to end`: borne out for the last level against the first, but not for every step between."""
    ends: LevelStep
    breaches: tuple[LevelStep, ...]
    """Steps against the claim by more than the tolerance."""
    only_returns: bool
    """Whether all breaches are steps at which inference moves away from the device, as from level 3 to 4."""
    sentence: str


def find_all(summaries: Sequence[LevelSummary]) -> tuple[Finding, ...]:
    """The conclusions on every claim, for training and for inference; `summaries` start at the lowest level."""
    keys = [summary.key for summary in summaries]
    return tuple(find(claim, part, keys, _values(summaries, part, claim.quantity)) for claim in CLAIMS for part in PARTS)


def _values(summaries: Sequence[LevelSummary], part: Part, quantity: str) -> list[float]:
    """A field of `Measures` at each level."""
    return [float(getattr(getattr(summary, part), quantity)) for summary in summaries]


def find(claim: Claim, part: Part, keys: Sequence[str], values: Sequence[float]) -> Finding:
    """The conclusion on a claim from the values of at least two levels, lowest first."""
    steps = [
        LevelStep(before=keys[index], after=keys[index + 1], values=(values[index], values[index + 1])) for index in range(len(values) - 1)
    ]
    ends = LevelStep(before=keys[0], after=keys[-1], values=(values[0], values[-1]))
    wanted = 1 if claim.rises else -1
    share = COUNT_TOLERANCE if claim.quantity in COUNTED else TIME_TOLERANCE[part]
    breaches = tuple(step for step in steps if direction(step, share) == -wanted)
    holds = direction(ends, share) == wanted
    verdict: ClaimVerdict = "not borne out" if not holds else "only from end to end" if breaches else "borne out"
    return Finding(
        claim=claim.words,
        quantity=claim.quantity,
        part=part,
        verdict=verdict,
        ends=ends,
        breaches=breaches,
        only_returns=all(part == "inference" and goes_back(step.before, step.after) for step in breaches),
        sentence=f"{verdict}: {_sentence(claim, part, ends, breaches)}",
    )


def _sentence(claim: Claim, part: Part, ends: LevelStep, breaches: Sequence[LevelStep]) -> str:
    """The first and the last value, and every step against the claim."""
    shown = partial(show, part, claim.quantity)
    first, last = ends.values
    sentence = f"{shown(first)} at {_title(ends.before)}, {shown(last)} at {_title(ends.after)}"
    if not breaches:
        return sentence
    return f"{sentence}; it {'falls' if claim.rises else 'rises'} " + ", ".join(_words(step, shown) for step in breaches)


def direction(step: LevelStep, share: float) -> int:
    """1 if the value rises, -1 if it falls, 0 if it changes by at most `share` of the larger one."""
    before, after = step.values
    if abs(after - before) <= share * max(abs(before), abs(after)):
        return 0
    return 1 if after > before else -1


def holds_but_for_returns(finding: Finding) -> bool:
    """Whether the claim holds at all steps at which inference stays or moves towards the device."""
    return finding.verdict != "not borne out" and finding.only_returns


def overall(findings: Sequence[Finding]) -> str:
    """Two sentences with the numbers of claims that are borne out."""
    counts = {part: sum(one.verdict == "borne out" for one in findings if one.part == part) for part in PARTS}
    upwards = sum(holds_but_for_returns(one) for one in findings if one.part == "inference")
    return (
        f"Of {len(CLAIMS)} claims about higher levels, the measurements bear out {counts['training']} for training and"
        f" {counts['inference']} for inference at every step.  Without the step from level 3 to 4, at which inference moves back to edge"
        f" and cloud, they bear out {upwards} for inference."
    )


def _words(step: LevelStep, shown: Callable[[float], str]) -> str:
    before, after = step.values
    factor = f", x {after / before:.2g}" if before > 0 and after > 0 else ""
    return f"from {_title(step.before)} to {_title(step.after)} ({shown(before)} to {shown(after)}{factor})"


def _title(key: str) -> str:
    return next((level.title for level in LEVELS if level.key == key), key)


def show(part: Part, quantity: str, value: float) -> str:
    """A value of a field of `Measures` with its unit."""
    if quantity == "num_links":
        return f"{value:.0f} link{'' if value == 1 else 's'}"
    if (part, quantity) == ("inference", "exposed"):
        return f"{value:.2f}"
    if quantity.endswith("_s"):
        return _milli_below_one(value, "s")
    return _milli_below_one(value, "J") if quantity.endswith("_joules") else _bytes(value)


def _bytes(value: float) -> str:
    """`0`, `412 B`, `4.1 kB`, `3.20 MB`."""
    if value < 1:
        return "0"
    if value < 1e3:
        return f"{value:.0f} B"
    return f"{value / 1e3:.1f} kB" if value < 1e6 else f"{value / 1e6:.2f} MB"


def _milli_below_one(value: float, unit: str) -> str:
    """`0`, `6.3 ms`, `21.4 s`."""
    return "0" if value <= 0 else f"{value * 1e3:.1f} m{unit}" if value < 1 else f"{value:.1f} {unit}"
