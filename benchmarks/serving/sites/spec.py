"""The description of a simulated site: machines, links, models, load and a disturbance."""

from __future__ import annotations

import random
from typing import Literal, NamedTuple

BYTES_PER_MBIT = 125_000
VARIANT_TIMES = {"fp32": 1.0, "int8": 0.5}
"""The compute time of each variant, relative to the full model."""
WARM_UP_S = 2.0
"""The load begins this long before time 0.

Those requests do not count, for drlctl or its rivals.
"""


class ModelSpec(NamedTuple):
    """A model for images. `reference_s` is its time on one core of the host that built it."""

    reference_s: float = 0.06
    response_bytes: int = 4000

    @property
    def name(self) -> str:
        return f"m{round(1000 * self.reference_s)}-{self.response_bytes}"


class Hardware(NamedTuple):
    """A machine as it really is. Its node is told only the provider and the number of cores."""

    slowdown: float
    """The time of one request on one thread, relative to the model's reference time."""
    cores: int = 1
    provider: Literal["cpu", "cuda", "backend"] = "cpu"
    thread_exponent: float = 0.0
    """On a CPU, n threads are n ** thread_exponent times as fast as one."""
    memory_contention: float = 0.0
    """On a CPU, the share by which each core is slower when all are busy."""
    instances: int = 1
    """The runs that an accelerator or a backend computes at full speed at the same time."""
    is_time_sliced: bool = False
    """Whether further runs share the accelerator. Otherwise they queue inside it."""
    launch_s: float = 0.0
    """Added to each run, so that a large model gains more from an accelerator than a small one."""
    fixed_fraction: float = 0.0
    """The share of a request's time that a batch pays only once."""
    noise: float = 0.07
    """The standard deviation of the logarithm of a compute time."""

    def compute_s(self, reference_s: float, batch_size: int = 1) -> float:
        """The median time of a run on one thread of the idle machine."""
        rows = self.fixed_fraction + (1 - self.fixed_fraction) * batch_size
        return self.launch_s + self.slowdown * reference_s * rows


class Disturbance(NamedTuple):
    """A period of more load, of a frozen edge, or of less bandwidth in one direction."""

    kind: Literal["burst", "stall", "uplink dip", "downlink dip"]
    start_s: float
    end_s: float
    factor: float = 0.0
    """The factor on the load, the speed or the bandwidth."""


class PlannedRequest(NamedTuple):
    """A request that a client will send."""

    at_s: float
    device: int
    model: ModelSpec


class SiteSpec(NamedTuple):
    """A site with one edge, and perhaps a cloud behind it."""

    rates_per_s: tuple[float, ...]
    """The mean arrival rate of each device."""
    slo_s: float
    edge: Hardware
    device: Hardware = Hardware(7.0, cores=2)
    cloud: Hardware | None = None
    models: tuple[ModelSpec, ...] = (ModelSpec(),)
    """Each request uses one of these at random."""
    request_bytes: int = 18_000
    decode_s: float = 0.001
    uplink_mbit: float = 100.0
    downlink_mbit: float = 100.0
    shares_link: bool = False
    """Whether all devices are behind one link with these rates. Otherwise each has its own."""
    round_trip_s: float = 0.004
    jitter_s: float = 0.0
    """The mean of an exponential extra delay in each direction."""
    client_delay_s: float = 0.0
    """The mean of an exponential time that only the client sees, such as its wait for a busy core.
    """
    num_cameras: int = 2
    """The periodic streams of each device. With 0, arrivals are a Poisson process."""
    disturbance: Disturbance | None = None
    has_hard_deadlines: bool = False
    degrades: bool = False
    duration_s: float = 8.0

    def draw_requests(self, seed: int) -> list[PlannedRequest]:
        """All requests in the order of their arrival, including those of the warm-up."""
        rng = random.Random(seed)
        requests: list[PlannedRequest] = []
        for draw in (self._draw_steady, self._draw_burst):  # so a burst changes no other request
            for device, rate_per_s in enumerate(self.rates_per_s):
                times_s = draw(rate_per_s, rng)
                requests += [
                    PlannedRequest(at_s, device, rng.choice(self.models)) for at_s in times_s
                ]
        return sorted(requests)

    def _draw_steady(self, rate_per_s: float, rng: random.Random) -> list[float]:
        count = round(rate_per_s * (WARM_UP_S + self.duration_s))
        if not self.num_cameras:
            return [rng.uniform(-WARM_UP_S, self.duration_s) for _ in range(count)]

        period_s = self.num_cameras / rate_per_s
        starts_s = [period_s * rng.random() - WARM_UP_S for _ in range(self.num_cameras)]
        frames = [divmod(index, self.num_cameras) for index in range(count)]
        return [
            starts_s[camera] + period_s * (frame + rng.random() / 10) for frame, camera in frames
        ]

    def _draw_burst(self, rate_per_s: float, rng: random.Random) -> list[float]:
        burst = self.disturbance
        if burst is None or burst.kind != "burst":
            return []
        count = round((burst.factor - 1) * rate_per_s * (burst.end_s - burst.start_s))
        return [rng.uniform(burst.start_s, burst.end_s) for _ in range(count)]
