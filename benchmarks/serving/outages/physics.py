"""The physics of a situation: those of a generated site, with images and a measured uplink."""

from __future__ import annotations

import math
import random
from bisect import bisect_left
from itertools import accumulate
from statistics import fmean
from typing import NamedTuple

from benchmarks.serving.outages.ladder import FILE
from benchmarks.serving.outages.situations import STEP_S, Situation
from benchmarks.serving.sites.physics import (
    HEADER_BYTES,
    START_S,
    WIRE_FACTOR,
    OneWayLink,
    SitePhysics,
)

CLIENT_S = 0.005
"""The way between the application and the device, there and back."""


class TracedLink(OneWayLink):
    """An uplink that follows a situation's rates."""

    def __init__(self, physics: SitePhysics, situation: Situation) -> None:
        super().__init__(physics.clock, physics.rng, math.inf, situation.site.round_trip_s / 2)
        best = max(situation.rates_bytes_per_s)
        before = [best] * round(START_S / STEP_S)
        self._rates = [*before, *(max(1.0, each) for each in situation.rates_bytes_per_s), best]
        self._totals = [0.0, *accumulate(STEP_S * each for each in self._rates[:-1])]
        """The bytes that the link can have sent before each step. The last step has no end."""

    def _find_step(self, at_s: float) -> int:
        return min(int(at_s / STEP_S), len(self._rates) - 1)

    def find_sent_at_s(self, start_s: float, num_bytes: int) -> float:
        step = self._find_step(start_s)
        total = self._totals[step] + (start_s - step * STEP_S) * self._rates[step]
        total += WIRE_FACTOR * num_bytes + HEADER_BYTES
        step = bisect_left(self._totals, total) - 1
        return step * STEP_S + (total - self._totals[step]) / self._rates[step]

    def is_sending(self, least_bytes_per_s: float) -> bool:
        """Whether a message is leaving now, with at least this rate."""
        now_s = self.clock.now_s
        return now_s < self._free_at_s and self._rates[self._find_step(now_s)] >= least_bytes_per_s


class Score(NamedTuple):
    """The result of a run. A request fails if it is missed, or differs from the full model."""

    failed_percent: float
    missed_percent: float
    num_missed: int
    num_requests: int


class OutagePhysics(SitePhysics):
    """One run of a situation."""

    def __init__(self, situation: Situation, seed: int) -> None:
        super().__init__(situation.site, seed)
        self.situation = situation
        self.device = self.devices[0]
        self.uplink = self.links[self.device, "edge"] = TracedLink(self, situation)
        num_images = len(situation.ladder.file_bytes)
        self.images = random.Random(seed).choices(range(num_images), k=len(self.requests))
        """The image of each request."""
        self.options = [FILE] * len(self.requests)
        """The variant or codec that has answered each request."""

    def record_response(self, index: int) -> None:
        seen_at_s = self.clock.now_s - START_S + CLIENT_S
        self.latencies_s[index] = seen_at_s - self.requests[index].at_s

    def score(self) -> Score:
        """Each option counts with its mean agreement, so that the draw of images adds no noise."""
        ladder = self.situation.ladder
        counted = [index for index, request in enumerate(self.requests) if request.at_s >= 0]
        on_time = [index for index in counted if self.latencies_s[index] <= self.site.slo_s]
        agreement = fmean(ladder.find(self.options[each]).agreement for each in on_time or counted)
        on_time_percent = 100 * len(on_time) / len(counted)
        return Score(
            failed_percent=100 - on_time_percent * agreement,
            missed_percent=100 - on_time_percent,
            num_missed=len(counted) - len(on_time),
            num_requests=len(counted),
        )
