"""The simulated links and processors, which are the same for drlctl and for its rivals.

Nothing here reads a node's estimates. A link is a queue without TCP, and handling a message takes
a fixed delay but no CPU time. Accelerators are stand-ins, which no real GPU has validated.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from statistics import fmean

from benchmarks.serving.sites.spec import BYTES_PER_MBIT, Disturbance, Hardware, SiteSpec
from drlctl.envs.simulation.event_driven.clock import Clock

START_S = 5.0
"""The clock's time at a site's time 0. Nodes connect before that."""
HANDLING_S = 0.0005
HEADER_BYTES, WIRE_FACTOR = 100, 1.05
"""What TCP, IP and encryption add to each message."""
WAN_MBIT, WAN_DELAY_S = 500.0, 0.01
MAX_USEFUL_THREADS = 8
NEW_SHAPE_S, CHANGED_SHAPE_S = 0.6, 0.1
"""What CUDA adds to a session's first run with a batch size, and to each return to an earlier one.

ONNX Runtime plans a convolution anew unless its input has the shape of the last run.
"""


def find_end_s(start_s: float, duration_s: float, slow: Disturbance | None) -> float:
    """When work of this usual duration ends, if a disturbance may slow it down."""
    if slow is None or start_s + duration_s < START_S + slow.start_s:
        return start_s + duration_s

    slow_from_s = max(start_s, START_S + slow.start_s)
    slow_s = max(0.0, START_S + slow.end_s - slow_from_s)
    left_s = duration_s - (slow_from_s - start_s)
    if left_s < slow.factor * slow_s:
        return slow_from_s + left_s / slow.factor
    return slow_from_s + slow_s + left_s - slow.factor * slow_s


@dataclass
class OneWayLink:
    """One direction of a link. Messages keep their order, and cannot be taken back."""

    clock: Clock
    rng: random.Random
    mbit: float
    delay_s: float
    jitter_s: float = 0.0
    dip: Disturbance | None = None
    _free_at_s: float = 0.0
    _arrives_at_s: float = 0.0

    def send(self, num_bytes: int, deliver: Callable[[], None]) -> None:
        self._free_at_s = self.find_sent_at_s(max(self.clock.now_s, self._free_at_s), num_bytes)
        delay_s = self.delay_s + HANDLING_S + self.jitter_s * self.rng.expovariate(1)
        self._arrives_at_s = max(self._arrives_at_s, self._free_at_s + delay_s)
        self.clock.at(self._arrives_at_s, deliver)

    def find_sent_at_s(self, start_s: float, num_bytes: int) -> float:
        """When the last byte of a message leaves, if its first leaves at `start_s`."""
        sending_s = (WIRE_FACTOR * num_bytes + HEADER_BYTES) / (self.mbit * BYTES_PER_MBIT)
        return find_end_s(start_s, sending_s, self.dip)


@dataclass(eq=False)
class Computation:
    """A run on a processor. `left_s` is its remaining time on one thread of the idle machine."""

    left_s: float
    max_threads: int
    on_done: Callable[[], None]
    speed: float = 0.0
    has_overlapped: bool = False


class Processor:
    """A CPU whose cores are shared among its runs, or an accelerator that cannot cancel a run."""

    def __init__(self, physics: SitePhysics, hardware: Hardware, stall: Disturbance | None) -> None:
        self.hardware = hardware
        self.stall = stall
        self._clock = physics.clock
        self._rng = physics.rng
        self._runs: list[Computation] = []
        self._updated_at_s = 0.0
        self._num_updates = 0
        self._is_frozen = False
        self._sizes_by_session: dict[Hashable, list[int]] = {}
        """The batch sizes that each session has run, with the latest at the end."""
        if stall is not None:
            self._clock.at(START_S + stall.start_s, self._toggle_freeze)
            self._clock.at(START_S + stall.end_s, self._toggle_freeze)

    def draw_s(self, reference_s: float, batch_size: int = 1) -> float:
        """The time of a run on one thread of the idle machine."""
        noise = self._rng.lognormvariate(0, self.hardware.noise)
        return noise * self.hardware.compute_s(reference_s, batch_size)

    def warm_up(self, session: Hashable, batch_size: int) -> None:
        """Run a session once, before the site's time begins."""
        self._sizes_by_session[session] = [batch_size]

    def plan_s(self, session: Hashable, batch_size: int) -> float:
        """The time that the next run of a session loses to its shape. Loading has run one row."""
        sizes = self._sizes_by_session.setdefault(session, [1])
        if self.hardware.provider != "cuda" or sizes[-1] == batch_size:
            return 0.0

        others = [size for size in sizes if size != batch_size]
        self._sizes_by_session[session] = [*others, batch_size]
        return CHANGED_SHAPE_S if batch_size in sizes else NEW_SHAPE_S

    def compute_speedup(self, num_threads: float) -> float:
        return min(num_threads, MAX_USEFUL_THREADS) ** self.hardware.thread_exponent

    def start(self, run: Computation) -> None:
        self._runs.append(run)
        for each in self._runs:
            each.has_overlapped |= len(self._runs) > 1
        self._update()

    def cancel(self, run: Computation) -> None:
        """Stop a run on a CPU after its current operator."""
        if self.hardware.provider == "cpu":
            self._update()
            run.left_s = min(run.left_s, 0.002)
            self._update()

    def _toggle_freeze(self) -> None:
        self._is_frozen = not self._is_frozen
        self._update()

    def _update(self) -> None:
        """Account for the progress so far, and schedule the end of the next run."""
        now_s = self._clock.now_s
        for run, speed in zip(self._runs, self._list_speeds(), strict=True):
            run.left_s -= run.speed * (now_s - self._updated_at_s)
            run.speed = speed
        self._updated_at_s = now_s
        self._num_updates += 1

        if moving := [run for run in self._runs if run.speed]:
            run = min(moving, key=lambda each: each.left_s / each.speed)
            self._clock.at(now_s + run.left_s / run.speed, self._finish, run, self._num_updates)

    def _finish(self, run: Computation, num_updates: int) -> None:
        if num_updates == self._num_updates:
            self._runs.remove(run)
            self._update()
            run.on_done()

    def _list_speeds(self) -> list[float]:
        hardware = self.hardware
        count = len(self._runs)
        if self._is_frozen or not count:
            return [0.0] * count
        if hardware.is_time_sliced:
            return [min(1.0, hardware.instances / count)] * count
        if hardware.provider != "cpu":
            return [float(place < hardware.instances) for place in range(count)]

        num_threaded = sum(run.max_threads > 1 for run in self._runs)
        share = 1 + max(0, hardware.cores - count) / max(1, num_threaded)
        speeds = [self.compute_speedup(min(run.max_threads, share)) for run in self._runs]
        contention = 1 + hardware.memory_contention * (count - 1) / hardware.cores
        return [speed / contention * min(1.0, hardware.cores / count) for speed in speeds]


class SitePhysics:
    """The clock, the links and the processors of one run, and the latencies that clients see."""

    def __init__(self, site: SiteSpec, seed: int) -> None:
        self.site = site
        self.clock = Clock()
        self.rng = random.Random(seed)
        self.requests = site.draw_requests(seed)
        self.latencies_s = [math.inf] * len(self.requests)
        self.devices = [f"device-{index}" for index in range(len(site.rates_per_s))]

        self.processors = {name: Processor(self, site.device, None) for name in self.devices}
        self.processors["edge"] = Processor(self, site.edge, self._find_disturbance("stall"))
        if site.cloud is not None:
            self.processors["cloud"] = Processor(self, site.cloud, None)

        self.links = {
            ends: OneWayLink(self.clock, self.rng, WAN_MBIT, WAN_DELAY_S)
            for ends in (("edge", "cloud"), ("cloud", "edge"))
        }
        for name in self.devices:
            if name == self.devices[0] or not site.shares_link:
                uplink = self._make_link(site.uplink_mbit, "uplink dip")
                downlink = self._make_link(site.downlink_mbit, "downlink dip")
            self.links[name, "edge"] = uplink
            self.links["edge", name] = downlink

    def _find_disturbance(self, kind: str) -> Disturbance | None:
        disturbance = self.site.disturbance
        return disturbance if disturbance and disturbance.kind == kind else None

    def _make_link(self, mbit: float, dip_kind: str) -> OneWayLink:
        dip = self._find_disturbance(dip_kind)
        delay_s = self.site.round_trip_s / 2
        return OneWayLink(self.clock, self.rng, mbit, delay_s, self.site.jitter_s, dip)

    def send(self, source: str, target: str, num_bytes: int, deliver: Callable[[], None]) -> None:
        """Deliver a message when it has crossed its link, and its receiver is not frozen."""
        self.links[source, target].send(num_bytes, lambda: self.call_awake(target, deliver))

    def call_awake(self, machine: str, call: Callable[[], None]) -> None:
        """Make a call now, or when the machine's stall ends."""
        stall = self.processors[machine].stall
        if stall and START_S + stall.start_s <= self.clock.now_s < START_S + stall.end_s:
            self.clock.at(START_S + stall.end_s, call)
        else:
            call()

    def run(self, submit: Callable[[int], None]) -> None:
        """Call `submit` with the index of each request, and run until the last one's SLO."""
        for index, request in enumerate(self.requests):
            self.clock.at(START_S + request.at_s, submit, index)
        self.run_until(self.requests[-1].at_s + self.site.slo_s)

    def run_until(self, at_s: float) -> None:
        self.clock.at(START_S + at_s, lambda: None)
        while self.clock.now_s < START_S + at_s:
            self.clock.step()

    def record_response(self, index: int) -> None:
        request = self.requests[index]
        # The same for drlctl and its rivals.
        delay_factor = random.Random(request.at_s).expovariate(1)
        seen_at_s = self.clock.now_s - START_S + delay_factor * self.site.client_delay_s
        self.latencies_s[index] = seen_at_s - request.at_s

    def compute_on_time_percent(self, from_s: float = 0.0, device: int | None = None) -> float:
        """The SLO attainment of the requests from this time on, of one device or of all."""
        return 100 * fmean(
            latency_s <= self.site.slo_s
            for request, latency_s in zip(self.requests, self.latencies_s, strict=True)
            if request.at_s >= from_s and device in (None, request.device)
        )
