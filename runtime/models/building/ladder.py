"""The ladder of a model: the variants that are worth keeping, from the best to the fastest.

A device can take turns between two variants, and so reach any point between them in time and in
agreement. A resolution below that line is of use only if the slower of the two does not fit the
deadline. So it is dropped if it is clearly below on every kind of processor, and if a device with
such a deadline loses little.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from drlctl.runtime.artifacts.losses import Evidence
from drlctl.runtime.models.building.checked_variants import EXACT

INT8 = "int8"
INT8_TIMES = (0.4, 1.0)
"""The time of int8 relative to fp32 on other processors: with VNNI, and where it gains nothing."""
MIN_SHORTFALL = 0.5
"""By how many standard errors a resolution must be below the line.

They are computed as for separate examples. Variants fail on the same ones, so the real error of a
difference is smaller.
"""
MAX_STEP = 0.1
"""The most agreement that a device may lose if a dropped rung was the slowest that fit its SLO."""


class _Rung(NamedTuple):
    time: float
    """Relative to the full model."""
    agreement: float
    variance: float
    """Of the measured agreement."""


def find_useless_rungs(
    variants: Mapping[str, Evidence], resolutions: Collection[str], on_trial: Collection[str]
) -> dict[str, str]:
    """The resolutions that may be blind or that others can replace, each with the reason.

    `variants`: the evidence of all lossy variants. Any resolution gives way to one better variant,
    but only one that is `on_trial` gives way to a pair. Others stay, because their speed relative
    to fp32 depends on the processor, or because the user has added them.
    """
    reasons = {}
    for name in resolutions:
        if reason := variants[name].flaw or _find_better(name, variants):
            reasons[name] = reason

    # What a dropped rung could replace, its own replacements can too.
    usable = {
        name: each for name, each in variants.items() if name not in reasons and not each.flaw
    }
    machines = [_list_rungs(usable, int8_time) for int8_time in (None, *INT8_TIMES)]
    best_below = 0.0  # the agreement of the faster rungs that stay
    for name in sorted(usable, key=lambda name: -usable[name].saved_time):
        pairs = [_find_better_pair(name, rungs) for rungs in machines]
        is_small_step = usable[name].agreement - best_below <= MAX_STEP
        if name in on_trial and is_small_step and all(pairs):
            reasons[name] = (
                f"taking turns between {' and '.join(pairs[0])} agrees with the full model more"
                " often in the same time"
            )
        else:
            best_below = max(best_below, usable[name].agreement)
    return {name: reasons[name] for name in variants if name in reasons}


def _find_better(name: str, variants: Mapping[str, Evidence]) -> str:
    """The reason why one variant replaces this one; empty if none does."""
    own = variants[name]
    better = [
        other
        for other, each in variants.items()
        if each.saved_time > own.saved_time and each.agreement >= own.agreement
    ]
    if own.saved_time <= 0:
        better.append(EXACT)
    if not better:
        return ""
    return f"{better[-1]} is faster and agrees with the full model at least as often"


def _list_rungs(variants: Mapping[str, Evidence], int8_time: float | None) -> dict[str, _Rung]:
    """The rungs on a processor on which int8 takes this relative time; None: on this one."""
    factor = 1.0
    if int8_time is not None and INT8 in variants:
        factor = int8_time / (1 - variants[INT8].saved_time)

    rungs = {EXACT: _Rung(1.0, 1.0, 0.0)}
    for name, each in variants.items():
        is_int8 = name.partition("-")[0] == INT8
        time = (1 - each.saved_time) * (factor if is_int8 else 1.0)
        variance = each.agreement * (1 - each.agreement) / each.num_examples
        rungs[name] = _Rung(time, each.agreement, variance)
    return rungs


def _find_better_pair(name: str, rungs: Mapping[str, _Rung]) -> tuple[str, ...]:
    """The faster and the slower rung that are furthest above this one; empty unless clearly."""
    own = rungs[name]
    faster = [other for other, each in rungs.items() if each.time < own.time]
    slower = [other for other, each in rungs.items() if each.time > own.time]
    leads = {}
    for pair in itertools.product(faster, slower):
        fast, slow = (rungs[other] for other in pair)
        share = (own.time - fast.time) / (slow.time - fast.time)  # of the slower one's turns
        agreement = (1 - share) * fast.agreement + share * slow.agreement
        variance = own.variance + (1 - share) ** 2 * fast.variance + share**2 * slow.variance
        leads[pair] = agreement - own.agreement - MIN_SHORTFALL * math.sqrt(variance)

    best = max(leads, key=leads.__getitem__, default=None)
    return best if best is not None and leads[best] > 0 else ()
