"""The speed of this host for one model.

It is measured on random inputs, and then corrected by the times of requests.

A slowdown is a time on this host, divided by its reference time on the host that built the model. A
measurement gives the slowdown of each variant, and of each of its stages. Requests multiply all of
them by one factor, because what slows a running host, such as heat or another program, slows them
all. runtime/node/workers/speed_meter.py makes these calls:

    measure_speed, check_speed   time random inputs; the result goes to `SpeedEstimate.set_measured`
    SpeedEstimate.add            takes the times of a request
    SpeedEstimate.report         returns the corrected speed, which the node tells other nodes
"""

from __future__ import annotations

import math
import statistics
import time
from bisect import bisect_left
from collections import deque
from functools import partial
from operator import itemgetter
from timeit import timeit
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.inference.engine import Engine, make_random_inputs
from drlctl.runtime.inference.providers import CPU
from drlctl.runtime.messages import Speed
from drlctl.runtime.messages.telemetry import (
    MAX_MEASURED_VARIANTS,
    MAX_SLOWDOWN,
    MAX_STAGE_PERCENT,
    limit_slowdown,
)

MEASURING_S, MOST_RUNS = 0.2, 10
"""A variant is timed until either limit is reached.

A CPU quota shows only in runs longer than its period, usually 0.1 s.
"""
FEWEST_ROUNDS = 2
"""Runs of each single stage, however long they take. The first one is slowed by its allocations."""
LONG_RUN_S = 1.0
"""A first run that takes longer than this is used as the measurement.

A shorter one is only a warm-up.
"""
WINDOW_S, FEWEST_RUNS, MOST_KEPT = 4.0, 5, 64
"""The estimate uses the requests of the last WINDOW_S seconds.

It uses at least FEWEST_RUNS and at most MOST_KEPT of them.
"""
SMALL_CHANGE, SMALL_CHANGE_S = 1.15, 10.0
"""A speed that differs by the factor SMALL_CHANGE is reported after SMALL_CHANGE_S.

The report is delayed because each change costs devices some milliseconds.
"""
LARGE_CHANGE = 1.5
"""A speed that differs from the reported one by this factor is reported at once.

That does not apply if only its decoding differs.
"""
SUDDEN_RUNS, SUDDEN_S = 2, 0.25
"""The evidence that is needed for a sudden change of speed.

Older requests are ignored if the last SUDDEN_RUNS or more, which took SUDDEN_S together, all differ
from them by LARGE_CHANGE. A single request shows a recovery if it was twice as fast as the older
ones, and faster by SUDDEN_S.
"""


class Timing(NamedTuple):
    """The duration of some work on this host, and on the host that built the model."""

    took_s: float
    reference_s: float


def measure_speed(engine: Engine) -> Speed:
    """Run each of the engine's `variants`, with one thread and with all.

    Raises like `Engine.run`.
    """
    manifest = engine.manifest
    full = engine.best_variant
    if full is None:
        return Speed()

    # Slowdowns by variant. `single`: with one thread. `alone`: with one thread or all, whichever is
    # faster.
    # `in_stages`: when the stages run one by one. `percents`: that of each stage, in percent of
    # `in_stages`.
    single, alone = dict[str, float](), dict[str, float]()
    percents, in_stages = dict[str, tuple[int, ...]](), dict[str, float]()
    for variant in sorted(engine.variants, key=lambda name: name != full)[:MAX_MEASURED_VARIANTS]:
        single[variant] = alone[variant] = _measure_slowdown(engine, variant)
        threaded = engine.get_threaded(variant)
        fastest = engine
        if threaded is not None:
            slowdown = _measure_slowdown(threaded, variant)
            if slowdown < single[variant]:
                alone[variant] = slowdown
                fastest = threaded
        if manifest.num_stages > 1:
            percents[variant], in_stages[variant] = _compare_stages(fastest, variant)
    is_on_cpu = engine.list_providers().get(full) == (CPU,)
    speed = Speed(
        tuple(alone.items()),
        decoding=single[full] if is_on_cpu else 1.0,
        speedup=min(single[full] / alone[full], MAX_SLOWDOWN),
        stage_percents=tuple(percents.items()),
    )
    if not engine.uses_backend:
        return speed
    # A backend computes only the whole model, and the node itself any part of it. `parts_factor`
    # says how much slower parts are. If parts seemed faster than a backend that is still warming
    # up, no request would ever correct its speed.
    parts_factor = limit_slowdown(max(1.0, in_stages.get(full, 0.0) / alone[full]))
    return replace(speed, parts_factor=parts_factor)


def check_speed(engine: Engine, measured: Speed) -> Speed:
    """An earlier measurement, corrected by one run of the best variant on one thread.

    Raises like `Engine.run`.
    """
    if engine.best_variant is None:
        return measured
    # No runs after the first.
    slowdown = _measure_slowdown(engine, engine.best_variant, most_runs=0)
    # `measured.slowdown` is that of the best number of threads, and `speedup` converts it to one
    # thread.
    return slow_down(measured, slowdown / (measured.slowdown * measured.speedup))


def slow_down(speed: Speed, factor: float) -> Speed:
    """The speed at which everything takes `factor` times as long."""
    slowdowns = tuple(
        (variant, limit_slowdown(slowdown * factor)) for variant, slowdown in speed.slowdowns
    )
    return replace(speed, slowdowns=slowdowns, decoding=limit_slowdown(speed.decoding * factor))


def _measure_slowdown(engine: Engine, variant: str, most_runs: int = MOST_RUNS) -> float:
    manifest = engine.manifest
    whole = (variant, *manifest.whole_segment)
    inputs = make_random_inputs(manifest.variants[variant], 0, np.random.default_rng(0))

    def time_run_s() -> float:
        began_s = time.perf_counter()
        engine.run(*whole, inputs)
        return time.perf_counter() - began_s

    first_s = time_run_s()
    runs_s: list[float] = []
    while first_s < LONG_RUN_S and sum(runs_s) < MEASURING_S and len(runs_s) < most_runs:
        runs_s.append(time_run_s())
    return limit_slowdown(
        statistics.fmean(runs_s or [first_s]) / max(manifest.sum_reference_s(*whole), 1e-9)
    )


def _compare_stages(engine: Engine, variant: str) -> tuple[tuple[int, ...], float]:
    """The slowdown of each stage in percent of their mean, and that mean.

    The stages take turns, as in a request. The fastest run of each counts, because a pause of the
    host hits only some of them.
    """
    manifest = engine.manifest
    stages = manifest.list_stages()
    rng = np.random.default_rng(0)
    runs = [
        partial(
            engine.run,
            variant,
            *stage,
            make_random_inputs(manifest.variants[variant], stage[0], rng),
        )
        for stage in stages
    ]
    rounds_s: list[list[float]] = []  # [rounds, stages]
    while len(rounds_s) < FEWEST_ROUNDS or (
        len(rounds_s) < MOST_RUNS and np.sum(rounds_s) < MEASURING_S
    ):
        rounds_s.append([timeit(run, number=1) for run in runs])

    slowdowns = np.min(rounds_s, axis=0) / np.maximum(
        [manifest.sum_reference_s(variant, *stage) for stage in stages], 1e-9
    )

    # The mean is that of a request to the last exit, which runs no earlier head.
    weights_s = [
        *manifest.variants[variant].stage_reference_s[:-1],
        manifest.sum_reference_s(variant, *stages[-1]),
    ]
    mean = float(np.average(slowdowns, weights=np.maximum(weights_s, 1e-9)))
    return tuple(map(round, np.clip(100 * slowdowns / mean, 1, MAX_STAGE_PERCENT))), mean


class _Recent:
    """The latest timings of one kind of work. Any thread may add one."""

    def __init__(self) -> None:
        self._timings: deque[tuple[float, Timing]] = deque(maxlen=MOST_KEPT)
        """(time at which it was added, timing), the oldest first."""

    def add(self, timing: Timing, at_s: float) -> None:
        if timing.reference_s > 0:
            self._timings.append((at_s, timing))

    def compute_ratio(self, fewest: int) -> float | None:
        """Total time over total reference time of the recent timings.

        The result is None with fewer than `fewest` timings.
        The slowest of several is left out, because hosts stall.
        """
        kept = self._timings.copy()
        if len(kept) < fewest:
            return None
        num_recent = len(kept) - bisect_left(kept, kept[-1][0] - WINDOW_S, key=itemgetter(0))
        recent = list(kept)[-max(num_recent, FEWEST_RUNS) :]
        by_ratio = sorted([(timing.took_s / timing.reference_s, *timing) for _, timing in recent])
        _, took_s, reference_s = map(sum, zip(*(by_ratio[:-1] or by_ratio), strict=True))
        return float(took_s / reference_s)

    def follow_jump(self, usual: float) -> float:
        """The time ratio of the last timings if they suddenly differ from `usual`.

        Otherwise, it returns `usual`.
        """
        ratios = []
        total_s = 0.0
        # Go back from the newest timing until there are enough to judge (see SUDDEN_RUNS).
        for _, timing in reversed(self._timings.copy()):
            ratios.append(timing.took_s / timing.reference_s)
            total_s += timing.took_s
            has_recovered = usual * timing.reference_s - timing.took_s >= max(
                SUDDEN_S, timing.took_s
            )
            if has_recovered or (len(ratios) >= SUDDEN_RUNS and total_s >= SUDDEN_S):
                # `usual`, clipped to the range of the ratios.
                nearest = min(max(usual, min(ratios)), max(ratios))
                if usual / LARGE_CHANGE < nearest < usual * LARGE_CHANGE:
                    return usual
                return nearest
        return usual


class SpeedEstimate:
    """The speed for one version of a model.

    Any thread may call `add`, and one thread the other methods.
    """

    def __init__(self) -> None:
        self._measured: Speed | None = None
        self._stages, self._decoding = _Recent(), _Recent()
        """The timings of computing the network, and of decoding image files."""
        self._decoding_share = 1.0
        """The share of decoding in the time of the latest request that had some."""
        self._has_changed = False
        """Whether there are timings or a measurement that `report` has not seen."""
        self._reported: Speed | None = None
        self._checked_at_s = -math.inf
        self._reported_at_s = -math.inf

    def set_measured(self, speed: Speed) -> None:
        """Start again from a measurement."""
        self._measured = speed
        self._stages, self._decoding = _Recent(), _Recent()
        self._has_changed = True

    def add(
        self,
        variant: str,
        stages: Timing,
        decoding: Timing,
        at_s: float,
        *,
        is_alone: bool,
        is_whole: bool = True,
    ) -> None:
        """Add the timings of one request.

        A step that it skipped has the reference time 0. `is_alone`: whether it had all threads.

        `is_whole`: whether it ran all stages here, without early exit.
        """
        speed = self._measured or Speed()
        slowdown = (
            speed.get_slowdown(variant)
            * speed.find_parts_factor(variant, is_whole=is_whole)
            * (1.0 if is_alone else speed.speedup)
        )

        # The reference time is scaled by the measurement, so the ratio of the two times is the
        # factor that corrects the measurement.
        self._stages.add(Timing(stages.took_s, stages.reference_s * slowdown), at_s)
        self._decoding.add(decoding, at_s)
        if decoding.took_s:
            self._decoding_share = decoding.took_s / (decoding.took_s + stages.took_s)
        self._has_changed = True

    def report(self, full_variant: str, at_s: float) -> Speed | None:
        """The speed to tell other nodes, which changes only in notable steps.

        The result is None while nothing is known.
        """
        has_waited = (
            self._checked_at_s - self._reported_at_s < SMALL_CHANGE_S <= at_s - self._reported_at_s
        )
        if not self._has_changed and not has_waited:
            return self._reported

        self._has_changed = False
        self._checked_at_s = at_s
        now = self._estimate_speed(full_variant)
        before = self._reported
        if now is not None and (
            before is None
            or _is_news(before, now, at_s - self._reported_at_s, self._decoding_share)
        ):
            self._reported, self._reported_at_s = now, at_s
        return self._reported

    def _estimate_speed(self, full_variant: str) -> Speed | None:
        fewest = FEWEST_RUNS if self._measured is not None else 1
        factor = self._stages.compute_ratio(fewest)
        if factor is None and self._measured is None:
            return None
        # Without a measurement, requests correct the reference speed.
        base = self._measured or Speed(((full_variant, 1.0),))
        speed = slow_down(base, self._stages.follow_jump(factor or 1.0))
        return replace(
            speed, decoding=limit_slowdown(self._decoding.compute_ratio(fewest) or speed.decoding)
        )


def _is_news(before: Speed, now: Speed, since_s: float, decoding_share: float) -> bool:
    """Whether a speed should replace the one that was reported so long ago.

    A change of decoding alone always waits for SMALL_CHANGE_S. Decoding is so short that a CPU
    quota changes its time severalfold. Unless it is large, it counts only by its share of a
    request's time.
    """
    if len(before.slowdowns) != len(now.slowdowns):  # further variants were loaded
        return True
    of_stages = _compare_speeds(before, now)
    if since_s < SMALL_CHANGE_S:
        return of_stages >= LARGE_CHANGE
    of_decoding = max(now.decoding / before.decoding, before.decoding / now.decoding)
    return (
        of_decoding >= LARGE_CHANGE
        or max(of_stages, 1 + decoding_share * (of_decoding - 1)) >= SMALL_CHANGE
    )


def _compare_speeds(one: Speed, other: Speed) -> float:
    """The largest factor between two figures of the speeds other than decoding, at least 1."""
    pairs = [(one.speedup, other.speedup), (one.parts_factor, other.parts_factor)]
    pairs += [(one.get_slowdown(name), value) for name, value in other.slowdowns]
    for name, percents in other.stage_percents:
        pairs += zip(dict(one.stage_percents).get(name, ()), percents, strict=False)
    return max(max(pair) / min(pair) for pair in pairs)
