"""Measured energy: the sum of a host's energy counters over a time interval."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec


class EnergyCounter(NamedTuple):
    """The energy counter of a processor package or a GPU."""

    name: str
    read_joules: Callable[[], float]
    """Raises OSError if the counter cannot be read, ValueError if it is not a number."""
    range_joules: float = math.inf
    """Energy after which the counter wraps around."""


class HostEnergy(msgspec.Struct, frozen=True, kw_only=True):
    """Measured energy of the host's processors or GPUs in a time interval."""

    joules: float | None
    """None if it was not measured."""
    duration_s: float
    note: str
    """Scope of the measurement, or why there is none."""

    def __str__(self) -> str:
        return self.note if self.joules is None else f"{self.joules:.2f} J in {self.duration_s:.1f} s, {self.note}"


class EnergyMeter:
    """Measures energy from its creation on.

    `find` returns the counters, or raises OSError with the reason why there are none.
    `scope` is the end of the note "measured by ..."; {names} stands for the names of the counters.
    """

    def __init__(self, find: Callable[[], Sequence[EnergyCounter]], scope: str) -> None:
        self._scope = scope
        self._total_joules = 0.0
        self._unavailable = ""
        try:
            self._counters = find()
            self._last_joules = [counter.read_joules() for counter in self._counters]
        except (OSError, ValueError) as exc:
            self._unavailable = f"only root may read {exc.filename}" if isinstance(exc, PermissionError) else str(exc)
        self._started_s = time.perf_counter()

    def read(self) -> HostEnergy:
        """The energy so far. Call at least once per wrap, with RAPL typically 262 kJ, or 44 minutes at 100 W."""
        if not self._unavailable:
            self._update()
        duration_s = time.perf_counter() - self._started_s
        if self._unavailable:
            return HostEnergy(joules=None, duration_s=duration_s, note=f"not measured: {self._unavailable}")
        note = "measured by " + self._scope.format(names=", ".join(counter.name for counter in self._counters))
        return HostEnergy(joules=self._total_joules, duration_s=duration_s, note=note)

    def _update(self) -> None:
        try:
            now_joules = [counter.read_joules() for counter in self._counters]
        except (OSError, ValueError) as exc:
            self._unavailable = f"cannot read a counter: {exc}"
            return
        for counter, before, now in zip(self._counters, self._last_joules, now_joules, strict=True):
            self._total_joules += now - before if now >= before else now - before + counter.range_joules
        self._last_joules = now_joules
