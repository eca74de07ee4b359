"""Reports of a node about itself and the nodes above: telemetry, answers to pings, and status."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from drlctl.runtime.messages import NodeTelemetry, Pong, StatusReport
from drlctl.runtime.protocol.events import Tick
from drlctl.runtime.protocol.identity import HostedModels, Identity
from drlctl.runtime.protocol.loading.distribution import Distribution
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.queue.scheduler import Scheduler


class StatusReporter:
    """Collects the state of a node's parts."""

    def __init__(
        self,
        identity: Identity,
        models: HostedModels,
        scheduler: Scheduler,
        distribution: Distribution,
        upstream: Connection | None,
        counters: Counter[str],
    ) -> None:
        self._identity, self._models, self._scheduler = identity, models, scheduler
        self._distribution, self._up, self._counters = distribution, upstream, counters
        self.memory_bytes = 0
        """Peak resident set size at the latest Tick."""
        self._providers: dict[str, tuple[str, ...]] = {}

    def on_tick(self, tick: Tick) -> None:
        """Store the measurements of a Tick, if it has any."""
        self.memory_bytes = tick.memory_bytes or self.memory_bytes
        self._providers = self._providers if tick.providers is None else tick.providers

    def telemetry(self, at_s: float) -> tuple[NodeTelemetry, ...]:
        """The node's own telemetry, then that of the reachable nodes above."""
        own = NodeTelemetry(
            tier=self._identity.tier,
            backlog_s=self._scheduler.backlog_s(at_s),
            num_waiting=self._scheduler.num_waiting,
            memory_bytes=self.memory_bytes,
            num_overruns=self._counters["overruns"],
            tenants=self._scheduler.backlogs(),
            loaded=self._distribution.loaded,
            pace=self._scheduler.pace.least(at_s),
            versions=self._models.versions,
        )
        return (own, *(self._up.telemetry(at_s) if self._up is not None else ()))

    def pong(self, sequence: int, at_s: float, others_load: float = 0.0) -> Pong:
        """The answer to the ping with this number."""
        links = self._up.link_views(at_s) if self._up is not None else ()
        return Pong(sequence=sequence, nodes=self.telemetry(at_s), links=links, others_load=others_load)

    def status(self, request_id: int, at_s: float, counters: Mapping[str, int], stopping: bool) -> StatusReport:
        """The node's status. `counters` are those of the node and its parts."""
        return StatusReport(
            request_id=request_id,
            name=self._identity.name,
            tier=self._identity.tier,
            pid=self._identity.pid,
            host=self._identity.host,
            processor=self._identity.processor,
            emulated=self._identity.slowdown > 1 or (self._up is not None and self._up.emulated),
            telemetry=self.telemetry(at_s),
            links=self._up.link_views(at_s, self._up.outstanding_bytes) if self._up is not None else (),
            counters=dict(counters),
            models=self._models.names,
            providers=self._providers,
            stopping=stopping,
        )
