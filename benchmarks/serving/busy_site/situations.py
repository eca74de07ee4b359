"""The situations: requests, links and faults.

Each has an upper bound on the share of requests that can be answered in time.
"""

from __future__ import annotations

import gzip
import json
import random
import sys
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

DEADLINE_S = 1.0
PATIENT_S = 5.0
"""The deadline of requests that are not urgent."""
SERVER_S = 0.095
"""Time of the classifier on the first server.

On a faster host, quotas slow all machines down to this.
On a slower host, every time in this module lasts `Machines.stretch` times as long.
"""
SPEEDS = {"first": 1.0, "second": 0.45, "camera0": 0.25, "camera1": 0.25, "camera2": 0.25}
"""Machine -> its speed, relative to the first server."""
CAPACITY_PER_S = (SPEEDS["first"] + SPEEDS["camera0"]) / SERVER_S
STEP_S = 0.5
"""The time for which an uplink keeps a rate."""
OUTAGE_MBIT = 0.1
TICK_S = 0.005


class Fault(NamedTuple):
    """Something that happens to the first server. A killed one is started again at the end."""

    kind: Literal["frozen", "killed", "shared"]
    start_s: float
    end_s: float
    num_neighbours: int = 0
    """Busy processes with which it shares its processor."""


class Arrival(NamedTuple):
    """A request."""

    at_s: float
    device: int
    file: Path
    deadline_s: float = DEADLINE_S
    decision: str = ""


class Tuning(NamedTuple):
    """The limits of the HAProxy on one device.

    A busy row without outages has one of the two best of up to 150 sets, by a queueing model with
    other seeds than the results have.
    """

    on_server: int = 6
    """Most requests at once on the first server. A slower one gets fewer."""
    on_device: int = 1
    queue_ms: int = 350
    """Longest wait for one of these places."""
    fails_over: bool = False
    """Whether it checks the servers' health, and retries a slow request elsewhere.

    Otherwise it never gives up on a server.
    """


class Situation(NamedTuple):
    """One row of the comparison."""

    duration_s: float
    rate_per_s: float
    tuning: Tuning = Tuning()
    uplink_mbit: float | None = 100.0
    """None: a measured trace."""
    round_trip_s: float = 0.002
    inputs: str = "small"
    model: str = "classifier"
    num_devices: int = 1
    servers: tuple[str, ...] = ("first",)
    burst: int = 1
    faults: tuple[Fault, ...] = ()
    speeds: dict[str, float] = SPEEDS
    patient_share: float = 0.0
    max_similarity: float = 1.0
    """The privacy limit. Below 1, raw images may not leave the device."""

    @property
    def devices(self) -> list[str]:
        return [f"camera{index}" for index in range(self.num_devices)]

    def draw_arrivals(self, work: Path, seed: int) -> list[Arrival]:
        """Poisson arrivals, or regular bursts."""
        rng = random.Random(seed)
        count = round(self.duration_s * self.rate_per_s)
        times_s = sorted(rng.uniform(0, self.duration_s) for _ in range(count))
        if self.burst > 1:
            times_s = [(index - index % self.burst) / self.rate_per_s for index in range(count)]

        files = sorted((work / self.inputs).iterdir())
        arrivals = [
            Arrival(at_s, rng.randrange(self.num_devices), rng.choice(files)) for at_s in times_s
        ]
        return [
            one._replace(deadline_s=PATIENT_S) if rng.random() < self.patient_share else one
            for one in arrivals
        ]

    def draw_rates(self, traces: Path | None, seed: int) -> list[float]:
        """Mbit/s of the uplink for each STEP_S. The last rate stays."""
        if self.uplink_mbit is not None:
            return [self.uplink_mbit]
        assert traces is not None
        drives = find_drives(traces, self.duration_s)
        return drives[seed % len(drives)]


SITUATIONS = {
    "quiet": Situation(15, 3),
    "near": Situation(25, 10, Tuning(5, 1, 500)),
    "over": Situation(25, 16, Tuning(5, 1, 350)),
    "bursts": Situation(15, 4.8, Tuning(8, 2, 350), burst=12),
    "mobile": Situation(
        40, 4, Tuning(3, 1, 450, fails_over=True), uplink_mbit=None, round_trip_s=0.05
    ),
    "thin": Situation(20, 4, Tuning(1, 2, 100), uplink_mbit=1.5, round_trip_s=0.05, inputs="large"),
    "noisy": Situation(
        32, 5, Tuning(1, 1, 500), faults=(Fault("shared", 2, 12, 2), Fault("shared", 16, 21, 9))
    ),
    "faults": Situation(
        30,
        4,
        Tuning(2, 1, 450, fails_over=True),
        faults=(Fault("frozen", 3, 8), Fault("killed", 14, 16)),
    ),
    "two-servers": Situation(20, 15, servers=("first", "second")),
    "three-devices": Situation(20, 16, Tuning(1, 1, 500), num_devices=3),
    "flapping": Situation(
        20,
        5,
        Tuning(1, 1, 900),
        faults=tuple(Fault("frozen", at_s, at_s + 1.2) for at_s in range(1, 19, 3)),
    ),
    "fast-device": Situation(
        20, 10, Tuning(1, 3, 550), speeds=SPEEDS | {"first": 0.25, "camera0": 0.75}
    ),
    "mixed": Situation(
        30, 11, Tuning(2, 1, 3800), inputs="sequences", model="encoder", patient_share=0.7
    ),
    "detector": Situation(
        15,
        4,
        Tuning(5, 1, 200),
        uplink_mbit=1000,
        round_trip_s=0.001,
        inputs="scenes",
        model="detector",
    ),
    "detector-1x": Situation(
        15, CAPACITY_PER_S, Tuning(5, 1, 350), inputs="scenes", model="detector"
    ),
    "detector-2x": Situation(
        10, 2 * CAPACITY_PER_S, Tuning(5, 1, 350), inputs="scenes", model="detector"
    ),
    "2x": Situation(15, 2 * CAPACITY_PER_S, Tuning(5, 1, 350)),
    "3x": Situation(15, 3 * CAPACITY_PER_S, Tuning(5, 1, 350)),
    "large-bursts": Situation(12, 10, Tuning(8, 2, 350), burst=30),
    "private": Situation(15, 8, max_similarity=0.99),
}


@cache
def find_drives(traces: Path, duration_s: float) -> list[list[float]]:
    """The first suitable part of each uplink in a file.

    A part is suitable if it starts well, has a median of 1 to 15 Mbit/s, and is down 10 to 30 % of
    the time.
    """
    with gzip.open(traces) as lines:
        uplinks = [trace for trace in map(json.loads, lines) if trace["direction"] == "up"]
    drives = []
    length = round(duration_s / STEP_S)
    for trace in uplinks:
        grid_s = np.arange(trace["t"][0], trace["t"][-1], STEP_S)[:, None] + np.linspace(
            0, STEP_S, 5, endpoint=False
        )
        mbit = np.interp(grid_s, trace["t"], trace["mbps"]).mean(axis=1).clip(0.001, 100)
        parts = (mbit[start : start + length] for start in range(len(mbit) - length))
        drives += [
            part.tolist()
            for part in parts
            if part[0] > 1
            and 1 < np.median(part) < 15
            and 0.1 <= np.mean(part[:-10] < OUTAGE_MBIT) <= 0.3
        ][:1]

    if not drives:
        sys.exit(f"error: {traces} has no uplink with outages; give another file")
    return drives


def compute_bound(
    situation: Situation, arrivals: Sequence[Arrival], rates_mbit: Sequence[float], server_s: float
) -> float:
    """A share of exact responses in time that no system exceeds, if it sends whole images.

    `server_s`: the time on the first server.

    Requests may be divided at will among the machines, and nothing else takes time. Either the
    servers or the link limit offloading. All requests must have the same deadline, and take the
    same time.
    """
    on_devices = sum(situation.speeds[name] for name in situation.devices) / server_s
    least_bytes = min(arrival.file.stat().st_size for arrival in arrivals)

    def limit_by_servers(at_s: float) -> float:
        speed = sum(situation.speeds[name] for name in situation.servers)
        for fault in situation.faults:
            if fault.start_s <= at_s < fault.end_s:
                speed -= 1 - (fault.kind == "shared") / (1 + fault.num_neighbours)
        return on_devices + speed / server_s

    def limit_by_link(at_s: float) -> float:
        return (
            on_devices
            + rates_mbit[min(int(at_s / STEP_S), len(rates_mbit) - 1)] * 125_000 / least_bytes
        )

    return min(serve_in_order(arrivals, limit) for limit in (limit_by_servers, limit_by_link))


def serve_in_order(arrivals: Sequence[Arrival], capacity_per_s: Callable[[float], float]) -> float:
    """The share of the work that is done by its deadlines.

    With equal deadlines, the order of arrival does most.
    """
    now_s = done = 0.0
    for arrival in arrivals:
        now_s = max(now_s, arrival.at_s)
        left = 1.0
        while (
            step_s := min(TICK_S, left / capacity_per_s(now_s), arrival.at_s + DEADLINE_S - now_s)
        ) > 1e-9:
            left -= step_s * capacity_per_s(now_s)
            now_s += step_s
        done += 1 - left
    return done / len(arrivals)
