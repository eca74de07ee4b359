"""A site of slow cameras on one wireless LAN, with drlctl's state machines on each.

The physics are those of a generated site, and the model is that of the generated outages.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable
from typing import NamedTuple

from benchmarks.serving.outages.ladder import FILE, Ladder, Option
from benchmarks.serving.outages.nodes import OutageNodes
from benchmarks.serving.outages.physics import OutagePhysics, Score
from benchmarks.serving.outages.situations import MODEL, NOISE, Situation
from benchmarks.serving.sites.physics import OneWayLink
from benchmarks.serving.sites.spec import (
    BYTES_PER_MBIT,
    WARM_UP_S,
    Hardware,
    PlannedRequest,
    SiteSpec,
)
from drlctl.runtime.core.peers.neighbours import list_nearest

SLO_S = 0.5
DEVICE_S, SERVER_S = 0.6, 0.08
"""The full model's time."""
BURST_S = 2.0
"""The mean length of a burst. Bursts and pauses are exponentially distributed."""
LAN_MBIT, LAN_DELAY_S, LAN_JITTER_S = 50.0, 0.001, 0.001
FILE_BYTES = tuple(range(12_000, 24_000, 24))

# ResNet-18 on photographs of groceries, as measured for the generated outages.
_INT8 = Option("int8", 0.51, 0.95)
_JPEG = Option("jpeg75", 0.02, 0.76, (12_400,) * len(FILE_BYTES))
LADDERS = {
    "int8-128": Ladder(
        (_INT8, Option("int8-160", 0.31, 0.52), Option("int8-128", 0.22, 0.41)),
        (_JPEG,),
        FILE_BYTES,
    ),
    "student": Ladder(
        (_INT8, Option("refit-160", 0.31, 0.56), Option("student", 0.1, 0.47)), (_JPEG,), FILE_BYTES
    ),
}
"""Two ladders, each named after its fastest variant."""


class Cameras(NamedTuple):
    """Equal cameras that send frames in independent bursts."""

    duty: float
    """The share of the time in which a camera sends frames."""
    ladder: str = "int8-128"
    uplink_mbit: float = 0.0
    """The rate of one link from all cameras to their server; 0 if there is no server."""
    rate_per_s: float = 5.0
    num_devices: int = 6
    duration_s: float = 30.0

    def draw_requests(self, seed: int) -> list[PlannedRequest]:
        rng = random.Random(seed)
        return sorted(
            PlannedRequest(at_s, device, MODEL)
            for device in range(self.num_devices)
            for at_s in self._draw_frames_s(rng)
        )

    def _draw_frames_s(self, rng: random.Random) -> list[float]:
        period_s = 1 / self.rate_per_s
        first_s = rng.random() * period_s - WARM_UP_S
        means_s = {True: BURST_S, False: BURST_S * (1 - self.duty) / self.duty}
        is_on = rng.random() < self.duty
        switch_s = first_s + means_s[is_on] * rng.expovariate(1)

        frames_s = []
        for index in range(round((WARM_UP_S + self.duration_s) / period_s)):
            at_s = first_s + period_s * (index + rng.random() / 20)
            while switch_s <= at_s:
                is_on = not is_on
                switch_s += means_s[is_on] * rng.expovariate(1)
            if is_on:
                frames_s.append(at_s)
        return frames_s

    def make_situation(self) -> Situation:
        site = SiteSpec(
            rates_per_s=(self.rate_per_s,) * self.num_devices,
            slo_s=SLO_S,
            edge=Hardware(SERVER_S / MODEL.reference_s, cores=2, noise=NOISE),
            device=Hardware(DEVICE_S / MODEL.reference_s, noise=NOISE),
            models=(MODEL,),
            round_trip_s=0.02,
            degrades=True,
            duration_s=self.duration_s,
        )
        return Situation(site, LADDERS[self.ladder], (self.uplink_mbit * BYTES_PER_MBIT,))


class LanPhysics(OutagePhysics):
    """One run of the cameras. All messages between them queue for one medium."""

    def __init__(self, cameras: Cameras, seed: int) -> None:
        super().__init__(cameras.make_situation(), seed)
        self.requests = cameras.draw_requests(seed)
        self.latencies_s = [math.inf] * len(self.requests)
        self.images = self.rng.choices(range(len(FILE_BYTES)), k=len(self.requests))
        self.options = [FILE] * len(self.requests)
        self.unreachable = set() if cameras.uplink_mbit else {"edge"}
        """The machines that neither send nor receive."""

        lan = OneWayLink(self.clock, self.rng, LAN_MBIT, LAN_DELAY_S, LAN_JITTER_S)
        self.links |= dict.fromkeys(itertools.permutations(self.devices, 2), lan)
        self.links |= {(name, "edge"): self.uplink for name in self.devices}

    def send(self, source: str, target: str, num_bytes: int, deliver: Callable[[], None]) -> None:
        if not {source, target} & self.unreachable:
            super().send(source, target, num_bytes, deliver)


class Run(NamedTuple):
    """The result of a run."""

    score: Score
    num_borrowed: int
    """The requests that a neighbour has answered on time."""


def start_nodes(physics: LanPhysics, *, shares: bool) -> OutageNodes:
    nodes = OutageNodes(physics)
    for name in physics.devices if shares else ():
        nodes.hosts[name].use_neighbours(list_nearest(name, physics.devices))
    return nodes


def play(cameras: Cameras, seed: int, *, shares: bool) -> Run:
    physics = LanPhysics(cameras, seed)
    nodes = start_nodes(physics, shares=shares)
    physics.run(nodes.submit)
    for outcome in nodes.outcomes:
        physics.options[outcome.request_id] = outcome.losses or FILE
    counted = [each for each in nodes.outcomes if physics.requests[each.request_id].at_s >= 0]
    num_borrowed = sum(each.is_on_neighbour and each.status == "ok" for each in counted)
    return Run(physics.score(), num_borrowed)
