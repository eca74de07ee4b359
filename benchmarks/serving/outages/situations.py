"""Draws situations: a slow device, a fast server, and a stretch of a measured uplink."""

from __future__ import annotations

import gzip
import json
import math
import random
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import numpy as np

from benchmarks.serving.outages.ladder import Ladder, find_decoding_time
from benchmarks.serving.sites.spec import BYTES_PER_MBIT, Hardware, ModelSpec, SiteSpec

STEP_S = 0.1
"""The resolution of a trace."""
DURATION_S = 30.0
MODEL = ModelSpec(reference_s=0.023)
NOISE = 0.04
"""The standard deviation of the logarithm of a compute time."""
SMALL_TIME = 0.24
"""The time of an int8 ResNet-18 at 128 pixels with decoding, relative to the full model's.

Loads are drawn relative to it, so that a seed gives the same situation with every ladder.
"""
WEAK_SHARES = (0.1, 0.7)
"""The range of the share of the time in which the uplink is too slow for the files."""


class Situation(NamedTuple):
    """Everything but the arrivals and their images, which another seed draws."""

    site: SiteSpec
    ladder: Ladder
    rates_bytes_per_s: tuple[float, ...]
    """The uplink's rate in each STEP_S from time 0 on. Before and after, it has the highest."""

    @property
    def is_evenly_spaced(self) -> bool:
        return self.site.num_cameras > 0

    def compute_s(self, hardware: Hardware, time: float) -> float:
        """The seconds for a time that is relative to the full model's."""
        return hardware.compute_s(time * MODEL.reference_s)

    @property
    def keeps_up(self) -> bool:
        """Whether the fastest variant takes less than the SLO, and than the gap between frames."""
        time = self.ladder.variants[-1].time + find_decoding_time(max(self.ladder.file_bytes))
        limit_s = min(self.site.slo_s, 1 / self.site.rates_per_s[0])
        return self.compute_s(self.site.device, time) < limit_s


@cache
def load_traces(folder: Path) -> list[list[np.ndarray]]:
    """The wireless traces of each file *.jsonl.gz, in bytes per second for each STEP_S.

    A line has the times `t`, the rates `mbps`, the `direction` and the `tech`. Downlinks of 3G and
    Wi-Fi count too, because they are as slow as uplinks.
    """
    sources = []
    for path in sorted(folder.glob("*.jsonl.gz")):
        with gzip.open(path, "rt") as file:
            traces = [
                _resample(each["t"], each["mbps"])
                for each in map(json.loads, file)
                if each["direction"] == "up" or each["tech"] in ("3G", "WiFi")
                if "wired" not in each["tech"] and each["t"][-1] >= DURATION_S - 1
            ]
        if traces:
            sources.append(traces)
    return sources


def _resample(times_s: list[float], mbits: list[float]) -> np.ndarray:
    grid_s = np.arange(0, max(DURATION_S, times_s[-1]), STEP_S)
    latest = np.searchsorted(times_s, grid_s, side="right") - 1
    rates: np.ndarray = BYTES_PER_MBIT * np.array(mbits)[latest.clip(min=0)]
    return rates


def draw_situation(seed: int, ladder: Ladder, traces: Path) -> Situation:
    """A device that is too slow for the full model, behind an uplink that is at times too slow."""
    rng = random.Random(seed)
    while True:
        slo_s = _draw_log(rng, 0.2, 1.0)
        device_s = slo_s * _draw_log(rng, 0.9, 3.5)
        int8_factor = rng.choice([0.75, 1.0, 1.3])
        is_evenly_spaced = rng.random() < 2 / 3
        small_s = SMALL_TIME * int8_factor * device_s
        rate_per_s = rng.uniform(0.2, 0.9 if is_evenly_spaced else 0.5) / small_s
        if small_s < 0.75 * slo_s and 2 <= rate_per_s <= 10:
            break

    server_s = slo_s * _draw_log(rng, 0.03, 0.2)
    site = SiteSpec(
        rates_per_s=(rate_per_s,),
        slo_s=slo_s,
        edge=Hardware(server_s / MODEL.reference_s, cores=2, noise=NOISE),
        device=Hardware(device_s / MODEL.reference_s, noise=NOISE),
        models=(MODEL,),
        downlink_mbit=20.0,
        round_trip_s=_draw_log(rng, 0.01, slo_s / 5),
        num_cameras=int(is_evenly_spaced),
        has_hard_deadlines=rng.random() < 0.4,
        degrades=True,
        duration_s=DURATION_S,
    )
    ladder = ladder.adapt(int8_factor, file_factor=rng.choice([1, 1, 4]))
    files_per_s = max(rate_per_s, 1 / (slo_s - server_s - site.round_trip_s))
    rates = _draw_uplink(rng, traces, needed_bytes_per_s=files_per_s * fmean(ladder.file_bytes))
    return Situation(site, ladder, rates)


def _draw_uplink(rng: random.Random, traces: Path, needed_bytes_per_s: float) -> tuple[float, ...]:
    num_steps = round(DURATION_S / STEP_S)
    while True:
        trace = rng.choice(rng.choice(load_traces(traces)))
        start = rng.randrange(len(trace) - num_steps + 1)
        rates = trace[start : start + num_steps]
        if WEAK_SHARES[0] <= np.mean(rates < needed_bytes_per_s) <= WEAK_SHARES[1]:
            return tuple(rates.tolist())


def _draw_log(rng: random.Random, low: float, high: float) -> float:
    return math.exp(rng.uniform(math.log(low), math.log(high)))
