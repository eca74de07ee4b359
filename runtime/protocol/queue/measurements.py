"""Measurements that clients request: checked, queued like the work of requests, and answered."""

from __future__ import annotations

import msgspec

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Failure, Measure, Measured, Status, client_of, local_id, request_id_of
from drlctl.runtime.protocol.clients import KnownClient
from drlctl.runtime.protocol.events import Instruction, MeasuredRun, RunMeasure, Send
from drlctl.runtime.protocol.identity import HostedModels, Identity
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.queue.scheduler import Scheduler

MAX_MEASUREMENTS = 3
"""Most unfinished measurements. A request may wait for a part of each."""
MEASURING_S = 0.02
"""Time after which a measurement makes way for requests. It continues afterwards, with new warm-up runs."""


class Measurements:
    """The measurements that are not finished, and the clients that requested them."""

    def __init__(self, models: HostedModels, scheduler: Scheduler, downstream: Downstream, identity: Identity) -> None:
        self._models = models
        self._scheduler = scheduler
        self._down = downstream
        self._tier = identity.tier
        self._slowdown = identity.slowdown
        self._asked_by: dict[int, bytes] = {}
        self._reference: dict[int, float] = {}
        """Reference seconds of one repetition."""
        self._queued: dict[int, RunMeasure] = {}
        self._measured: dict[int, list[MeasuredRun]] = {}

    def ask(self, client: KnownClient, measure: Measure, at_s: float) -> list[Instruction]:
        """Queue a client's measurement; refuse it if that is impossible."""
        request_id = local_id(client.number, measure.request_id)
        if request_id in self._asked_by:
            return []  # a repeated request
        if len(self._asked_by) >= MAX_MEASUREMENTS:
            return [self._refuse(client.peer, request_id, "overload", f"{MAX_MEASUREMENTS} measurements are unfinished")]
        try:
            reference_s = self._reference_s(measure)
        except InvalidInput as exc:
            return [self._refuse(client.peer, request_id, "bad_input", str(exc))]
        job = RunMeasure(
            request_id=request_id,
            model=self._models.find(measure.model).key,
            variant=measure.variant,
            start=measure.start,
            stop=measure.stop,
            exit=measure.exit,
            repeats=measure.repeats,
            pace_s=self._slowdown * reference_s if self._slowdown > 1 else 0.0,
            threaded=measure.threaded,
        )
        self._asked_by[job.request_id] = client.peer
        self._reference[job.request_id] = reference_s
        return self._queue(job, at_s)

    def _queue(self, job: RunMeasure, at_s: float) -> list[Instruction]:
        self._queued[job.request_id] = job
        refusal = self._scheduler.offer_measurement(job, self._expected_s(job), at_s)
        if refusal is None:
            return []
        return [self._refuse(self._ended(job.request_id), job.request_id, refusal.status, refusal.message)]

    def done(self, event: MeasuredRun) -> list[Instruction]:
        """Send the result to the client, or queue the rest of the measurement behind the requests that wait."""
        job = self._queued.get(event.request_id)
        parts = [*self._measured.pop(event.request_id, ()), event]
        if job is not None and not event.error and len(event.host_s) < job.repeats:
            self._measured[job.request_id] = parts
            return self._queue(msgspec.structs.replace(job, repeats=job.repeats - len(event.host_s)), event.at_s)
        peer = self._ended(event.request_id)
        if event.error:
            return [self._refuse(peer, event.request_id, "internal", event.error)]
        tier_s, host_s = ([time_s for part in parts for time_s in getattr(part, name)] for name in ("tier_s", "host_s"))
        answer = Measured(
            request_id=request_id_of(event.request_id), tier_s=tuple(tier_s), host_s=tuple(host_s), num_threads=event.num_threads
        )
        return [Send(target="down", peer=peer, message=answer)]

    def refuse_waiting(self, client: int, message: str) -> list[Instruction]:
        """Refuse the client's measurements that do not run yet. Running ones are finished and answered."""
        waiting = [request_id for request_id in self.waiting if client_of(request_id) == client]
        return [self._refuse(self._ended(request_id), request_id, "peer_lost", message) for request_id in waiting]

    @property
    def waiting(self) -> list[int]:
        """Node ids of the measurements that do not run yet."""
        return [request_id for request_id in self._asked_by if not self._scheduler.is_measuring(request_id)]

    def _ended(self, request_id: int) -> bytes:
        self._queued.pop(request_id, None)
        self._reference.pop(request_id, None)
        self._measured.pop(request_id, None)
        return self._asked_by.pop(request_id, b"")

    def _refuse(self, peer: bytes, request_id: int, status: Status, message: str) -> Send:
        return self._down.control(peer, Failure(request_id=request_id_of(request_id), status=status, message=message), request_id)

    def _expected_s(self, job: RunMeasure) -> float:
        """Expected time until the measurement is done or makes way."""
        once_s = self._slowdown * self._reference[job.request_id]
        return min(job.repeats * once_s, MEASURING_S + once_s)

    def _reference_s(self, measure: Measure) -> float:
        manifest = self._models.find(measure.model).manifest
        end = manifest.num_stages
        if measure.exit is not None:
            if not 0 <= measure.exit < len(manifest.exit_ends):
                raise InvalidInput(f"exit {measure.exit} does not exist; exits are 0..{len(manifest.exit_ends) - 1}")
            end = manifest.exit_ends[measure.exit]
            if measure.stop != end:
                raise InvalidInput(f"exit {measure.exit} needs stop={end}, got {measure.stop}")
        if measure.variant not in manifest.variants:
            raise InvalidInput(f"variant {measure.variant!r} does not exist; {measure.model} has {', '.join(manifest.variants)}")
        end = min(end, manifest.largest_segment(self._tier)[1])
        if not 0 <= measure.start < measure.stop <= end:
            raise InvalidInput(f"expected 0 <= start < stop <= {end}, got stages [{measure.start}, {measure.stop})")
        return manifest.reference_s(measure.variant, measure.start, measure.stop, measure.exit)
