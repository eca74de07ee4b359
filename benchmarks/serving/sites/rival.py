"""The rivals: every request on one tier, behind a load balancer that is tuned for the site.

Each device has a connection limit and a short queue, as with HAProxy. The server decodes images in
parallel, forms batches, and drops requests that have waited for half of the SLO.
On a site that allows graceful degradation, the rival always uses the cheapest variant.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, Literal, NamedTuple

from benchmarks.serving.sites.physics import START_S, Computation, SitePhysics
from benchmarks.serving.sites.spec import VARIANT_TIMES, SiteSpec
from drlctl.runtime.inference.batching import list_batch_sizes, pad_batch_size

RESPONSE_HEADER_BYTES = 280
"""What each response carries beside its tensor, also a refusal.

That is the size of drlctl's own header, and stands for the HTTP headers and the JSON of a server.
"""


class RivalSettings(NamedTuple):
    """What an operator can tune."""

    tier: str
    connection_limit: int = 8
    queue_share: float = 0.15
    """The share of the SLO for which a request may wait for a connection."""
    threads: int = 1
    max_batch: int = 1
    shapes: Literal["padded", "trimmed", "any"] = "padded"
    """On a GPU, batches are padded or trimmed to drlctl's sizes, each with a warmed-up session.

    With `any`, one session gets all sizes.
    """


class FixedPlacement:
    """One run of a rival. Requests are known by their index in the physics's list."""

    def __init__(self, physics: SitePhysics, settings: RivalSettings) -> None:
        self._physics = physics
        self._settings = settings
        self._waiting = defaultdict[int, deque[int]](deque)
        self._num_connections = Counter[int]()
        self._queued_at_s = defaultdict[str, dict[int, float]](dict)
        self._num_running = Counter[str]()

    def submit(self, index: int) -> None:
        device = self._physics.requests[index].device
        self._waiting[device].append(index)
        self._dispatch(device)

    def _list_route(self, index: int) -> Sequence[str]:
        device = self._physics.devices[self._physics.requests[index].device]
        length = 1 + ("device", "edge", "cloud").index(self._settings.tier)
        return (device, "edge", "cloud")[:length]

    def _travel(self, route: Sequence[str], num_bytes: int, arrive: Callable[[], None]) -> None:
        if len(route) == 1:
            self._physics.clock.at(self._physics.clock.now_s, arrive)
        else:
            go_on = partial(self._travel, route[1:], num_bytes, arrive)
            self._physics.send(route[0], route[1], num_bytes, go_on)

    def _send_back(self, index: int, num_bytes: int, arrive: Callable[[int], None]) -> None:
        route = self._list_route(index)[::-1]
        self._travel(route, RESPONSE_HEADER_BYTES + num_bytes, partial(arrive, index))

    def _dispatch(self, device: int) -> None:
        physics = self._physics
        waiting = self._waiting[device]
        while waiting and self._num_connections[device] < self._settings.connection_limit:
            index = waiting.popleft()
            waited_s = physics.clock.now_s - START_S - physics.requests[index].at_s
            if waited_s < self._settings.queue_share * physics.site.slo_s:
                self._num_connections[device] += 1
                arrive = partial(self._arrive, index)
                self._travel(self._list_route(index), physics.site.request_bytes, arrive)

    def _arrive(self, index: int) -> None:
        physics = self._physics
        machine = self._list_route(index)[-1]
        is_cpu = physics.processors[machine].hardware.provider == "cpu"  # its workers decode
        decode_s = 0.0 if is_cpu else physics.site.decode_s
        physics.clock.at(physics.clock.now_s + decode_s, self._enqueue, machine, index)

    def _enqueue(self, machine: str, index: int) -> None:
        self._queued_at_s[machine][index] = self._physics.clock.now_s
        self._serve(machine)

    def _serve(self, machine: str) -> None:
        physics = self._physics
        processor = physics.processors[machine]
        hardware = processor.hardware
        is_cpu = hardware.provider == "cpu"
        num_workers = hardware.cores // self._settings.threads if is_cpu else hardware.instances
        time_factor = min(VARIANT_TIMES.values()) if physics.site.degrades else 1.0

        while self._num_running[machine] < num_workers and (batch := self._take_batch(machine)):
            self._num_running[machine] += 1
            reference_s = time_factor * physics.requests[batch[0]].model.reference_s
            finish = partial(self._finish, machine, batch)
            size, plan_s = self._plan_batch(machine, batch)
            work_s = processor.draw_s(reference_s, size) + plan_s
            run = Computation(work_s, self._settings.threads, finish)
            decode_s = physics.site.decode_s if is_cpu else 0.0
            physics.clock.at(physics.clock.now_s + decode_s, processor.start, run)

    def _plan_batch(self, machine: str, batch: list[int]) -> tuple[int, float]:
        """The number of rows that are computed, and the time that their shape costs."""
        processor = self._physics.processors[machine]
        if processor.hardware.provider == "cuda" and self._settings.shapes != "any":
            return pad_batch_size(len(batch), self._settings.max_batch), 0.0
        return len(batch), processor.plan_s(self._physics.requests[batch[0]].model, len(batch))

    def _take_batch(self, machine: str) -> list[int]:
        physics = self._physics
        queue = self._queued_at_s[machine]
        batch: list[int] = []
        for index, queued_at_s in list(queue.items()):
            if physics.clock.now_s - queued_at_s > physics.site.slo_s / 2:
                del queue[index]
                self._send_back(index, 0, self._release)
            elif not batch or physics.requests[index].model == physics.requests[batch[0]].model:
                batch.append(index)
            if len(batch) == self._settings.max_batch:
                break

        if batch and self._settings.shapes == "trimmed":
            sizes = list_batch_sizes(self._settings.max_batch)
            del batch[max(size for size in sizes if size <= len(batch)) :]
        for index in batch:
            del queue[index]
        return batch

    def _finish(self, machine: str, batch: list[int]) -> None:
        self._num_running[machine] -= 1
        for index in batch:
            num_bytes = self._physics.requests[index].model.response_bytes
            self._send_back(index, num_bytes, self._respond)
        self._serve(machine)

    def _respond(self, index: int) -> None:
        self._physics.record_response(index)
        self._release(index)

    def _release(self, index: int) -> None:
        device = self._physics.requests[index].device
        self._num_connections[device] -= 1
        self._dispatch(device)


def play_rival(site: SiteSpec, settings: RivalSettings, seed: int) -> SitePhysics:
    physics = SitePhysics(site, seed)
    physics.run(FixedPlacement(physics, settings).submit)
    return physics


def tune_rival(site: SiteSpec, seed: int) -> RivalSettings:
    """The best tier and settings for the requests of this seed, by coordinate descent."""

    @cache
    def score(settings: RivalSettings) -> float:
        return play_rival(site, settings, seed).compute_on_time_percent()

    tuned = []
    for tier, hardware in {"edge": site.edge, "cloud": site.cloud, "device": site.device}.items():
        if hardware is None:
            continue
        max_threads = hardware.cores if hardware.thread_exponent else 1
        # A tie goes to the first value, which leaves the most room for another seed's bursts.
        choices: dict[str, Sequence[Any]] = {
            "threads": [count for count in (1, 2, 4, 8) if count <= max_threads],
            "max_batch": (16, 4, 1) if hardware.fixed_fraction else (1,),
            "shapes": ("padded", "trimmed", "any") if hardware.fixed_fraction else ("padded",),
            "connection_limit": (160, 40, 20, 12, 8, 6, 4, 3, 2, 1),
            "queue_share": (0.4, 0.15, 0.05),
        }
        best = RivalSettings(tier)
        for _, name in itertools.product(range(2), choices):
            best = max((best._replace(**{name: value}) for value in choices[name]), key=score)
        if score(best) == 100:
            return best
        tuned.append(best)
    return max(tuned, key=score)
