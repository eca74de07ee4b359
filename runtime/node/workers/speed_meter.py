"""The part of a node that knows its speed for each version of a model (runtime/inference/speed.py).

A version is measured when it appears, and when a backend or accelerator fails or returns. From then
on, the durations of requests update the speed (`add`). A node that has computed nothing for a while
measures again, or else a node that was slow once would never get work again. An emulated tier has
the speed that it emulates.

On each Poll, the worker process calls `report_speeds`, which also starts the due measurements in a
thread. A full measurement runs all variants and stages, and then batches. A check is a single run.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.runtime.errors import UnknownModel
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.host.limits import return_free_memory
from drlctl.runtime.inference.batch_cost import BatchCost, measure_engine_batches, warm_up_variants
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.sessions import Cancellation
from drlctl.runtime.inference.speed import SpeedEstimate, Timing, check_speed, measure_speed
from drlctl.runtime.messages import Speed, Tier
from drlctl.runtime.messages.telemetry import MAX_SLOWDOWN

log = logging.getLogger(__name__)

FIRST_PAUSE_S, LONGEST_PAUSE_S = 15.0, 60.0
"""First and longest pause between two measurements; it doubles.

The first is short, because a host is often busy when a node starts.
"""
PAUSE_FACTOR = 100
"""The longest pause is also at least this multiple of a measurement's duration."""
NUM_FULL = 2
"""Number of full measurements, which occupy a small device for seconds.

Later ones are single runs, as are those of a node in use.
"""
SLOW_FACTOR, CHECK_S, DEVICE_CHECK_S = 2.0, 0.4, 5.0
"""When the speed of a slow node in use is checked.

A node is slow if it is SLOW_FACTOR times slower than at its fastest. It is checked every CHECK_S,
or every DEVICE_CHECK_S on a device.
"""
DEVICE_CHECK_FACTOR = 20
"""A device pauses for this multiple of a check's duration.

Checks take the CPU from applications that compute there.
"""
COMPUTE_BOUND_S = 0.05
"""A CPU tries no batches of a model that takes longer.

That would delay its start by six such runs.
"""


@dataclass(slots=True)
class _Version:
    engine: Engine
    estimate: SpeedEstimate = field(default_factory=SpeedEstimate)
    measured_at_s: float = -math.inf
    pause_s: float = 0.0
    """Pause before the next measurement; 0 until the version has been measured."""
    fastest: Speed | None = None
    """The fastest speed that was measured for this version."""
    batches: BatchCost | None = None
    num_full: int = 0
    """Number of full measurements so far, which run all variants and stages."""
    is_check: bool = False
    """Whether its next measurement is only one run."""
    setup: tuple[bool, Sequence[str]] | None = None
    """Whether its engine has fallen back from a backend or an accelerator, and its variants.

    A change starts the measurements anew.
    """


class _Measurement(NamedTuple):
    version: _Version
    speed: Speed | None
    """None if the model failed, or the measurement was stopped."""
    began_at_s: float
    ended_at_s: float


class SpeedMeter:
    """The speeds for the models in `engines`, which may change.

    Compute threads call only `make_way` and `add`.

    `emulated`: the slowdown of an emulated tier. `may_measure`: False on a node without loaded
    models, so that only requests tell.
    `max_batch`: the tier's setting; None lets the meter find the useful batch size.
    """

    def __init__(
        self,
        engines: Mapping[str, Engine],
        tier: Tier = "edge",
        *,
        emulated: float | None = None,
        may_measure: bool = True,
        max_batch: int | None = 1,
    ) -> None:
        self._engines = engines
        self._tier = tier
        self._max_batch = max_batch
        self._emulated = emulated and min(emulated, MAX_SLOWDOWN)
        self._may_measure = may_measure and (emulated is None or max_batch != 1)
        self._versions: dict[str, _Version] = {}
        self._thread = JobThread[_Version, _Measurement]("speed", self._measure, lambda: None)
        self._check_s = DEVICE_CHECK_S if tier == "device" else CHECK_S
        self.begin_at_s = -math.inf
        """The time before which no measurement starts."""
        self._repeated = Cancellation()
        """The cancellation of the latest repeated measurement."""
        self._repeat_at_s = -math.inf
        self._is_measuring = False
        self._computed_at_s = -math.inf

    def make_way(self) -> None:
        """Cancel a repeated measurement because a request begins.

        Each would slow the other down.
        """
        self._repeated.cancel()

    def add(
        self,
        engine: Engine,
        variant: str,
        stages: Timing,
        decoding: Timing,
        *,
        is_alone: bool,
        is_whole: bool = True,
    ) -> None:
        """Add a request's timings to the speed estimate of the engine's model version."""
        at_s = time.perf_counter()
        if stages.reference_s:
            self._computed_at_s = at_s
        if (version := self._versions.get(engine.manifest.version)) is not None:
            version.estimate.add(
                variant, stages, decoding, at_s, is_alone=is_alone, is_whole=is_whole
            )

    def has_measured(self, engine: Engine) -> bool:
        """Whether an engine's model has run on random inputs. Some models refuse them."""
        version = self._versions.get(engine.manifest.version)
        return version is not None and version.fastest is not None

    def measure_all(self) -> None:
        """Measure on the caller's thread, before the node serves."""
        self._find_versions()
        for version in self._versions.values() if self._may_measure else ():
            self._take(self._measure(version))

    def report_speeds(
        self, at_s: float, *, may_repeat: bool, is_needed: bool = False
    ) -> dict[str, Speed]:
        """Version -> its speed, if that is known.

        It also starts a measurement that is due; a repeated one only with `may_repeat`.

        `is_needed`: whether the node is in use: a downstream node has pinged lately, or this device
        has had a request.
        """
        self._find_versions()
        while self._thread.done:
            self._take(self._thread.done.popleft())

        speeds = {
            name: speed
            for name, version in self._versions.items()
            if (speed := self._estimate_speed(version, at_s))
        }
        may_repeat = may_repeat and self._emulated is None
        if self._may_measure and not self._is_measuring and at_s >= self.begin_at_s:
            self._start_due(speeds, at_s, may_repeat=may_repeat, is_needed=is_needed)
        return speeds

    def _estimate_speed(self, version: _Version, at_s: float) -> Speed | None:
        full_variant = version.engine.manifest.full_variant
        if self._emulated is not None:
            speed: Speed | None = Speed(((full_variant, self._emulated),), decoding=self._emulated)
        else:
            speed = version.estimate.report(full_variant, at_s)
        if version.engine.absent:  # the node must know that before any measurement
            speed = replace(speed or Speed(), absent=tuple(version.engine.absent))
        if speed is None or version.batches is None:
            return speed
        return replace(speed, **version.batches._asdict())

    def _find_versions(self) -> None:
        """Follow the engines' changes.

        This adds new versions, forgets dropped ones, and measures anew after an engine's setup has
        changed.
        """
        engines = {engine.manifest.version: engine for engine in list(self._engines.values())}
        self._versions = {
            name: self._versions.get(name) or _Version(engine) for name, engine in engines.items()
        }
        for name, engine in engines.items():
            known = self._versions[name]
            setup = (engine.has_fallen_back, engine.variants)
            # A version that was dropped and loaded again has lost its sessions for batches.
            if setup != known.setup or engine is not known.engine:
                self._versions[name] = _Version(engine, known.estimate, setup=setup)

    def _start_due(
        self, speeds: dict[str, Speed], at_s: float, *, may_repeat: bool, is_needed: bool
    ) -> None:
        """Start to measure a version that is due.

        That is one that was never measured, or else the stale one with the oldest measurement.
        """
        for name, version in sorted(self._versions.items(), key=lambda item: item[1].measured_at_s):
            speed = speeds.get(name)
            is_slow = bool(
                is_needed
                and speed
                and version.fastest
                and speed.slowdown > SLOW_FACTOR * version.fastest.slowdown
            )
            version.is_check = is_needed or version.num_full >= NUM_FULL

            # A request shows the speed too.
            age_s = at_s - max(version.measured_at_s, self._computed_at_s)
            is_stale = age_s >= (self._check_s if is_slow else version.pause_s)
            if not version.pause_s or (may_repeat and is_stale and at_s >= self._repeat_at_s):
                self._is_measuring = True
                self._repeated = Cancellation()
                self._thread.submit(version)
                return

    def _measure(self, version: _Version) -> _Measurement:
        began_at_s = time.perf_counter()
        speed = None
        try:
            with self._repeated if version.pause_s else Cancellation():
                if version.is_check and version.fastest is not None:
                    speed = check_speed(version.engine, version.fastest)
                else:
                    version.engine.preload(self._tier)
                    speed = measure_speed(version.engine)
                    version.batches = self._measure_batches(version, speed)
                    return_free_memory()
        except UnknownModel as exc:
            log.warning("a part of the model cannot be loaded: %s", exc)
        # A model may refuse random inputs with any error, and still answer requests.
        except Exception as exc:  # noqa: BLE001
            log.debug("%s was not measured: %s", version.engine.manifest.model, exc)
        return _Measurement(version, speed, began_at_s, time.perf_counter())

    def _measure_batches(self, version: _Version, speed: Speed) -> BatchCost:
        engine = version.engine
        variant = engine.manifest.full_variant
        # Trying a size again would stall an accelerator, which may have begun to serve.
        if version.batches is not None and not engine.is_on_cpu(variant):
            return version.batches
        if variant in (*engine.absent, *engine.compact):  # there is no memory to spare
            return BatchCost()
        run_s = speed.slowdown * speed.speedup * engine.manifest.full_reference_s
        if self._max_batch is None and engine.is_on_cpu(variant) and run_s > COMPUTE_BOUND_S:
            return BatchCost()

        cost = measure_engine_batches(engine, variant, self._max_batch)
        warm_up_variants(engine, cost.max_batch)
        return cost

    def _take(self, measurement: _Measurement) -> None:
        version, speed, began_at_s, ended_at_s = measurement
        if speed is not None:
            version.estimate.set_measured(speed)
            version.num_full += not version.is_check
            version.fastest = min(speed, version.fastest or speed, key=lambda one: one.slowdown)
        if self._tier == "device" and version.is_check:
            self._repeat_at_s = ended_at_s + DEVICE_CHECK_FACTOR * (ended_at_s - began_at_s)

        longest_s = max(LONGEST_PAUSE_S, PAUSE_FACTOR * (ended_at_s - began_at_s))
        version.pause_s = min(max(2 * version.pause_s, FIRST_PAUSE_S), longest_s)
        version.measured_at_s = ended_at_s
        self._is_measuring = False
