"""Reports of a node about itself and the nodes above: telemetry, answers to pings, and status."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from drlctl.runtime.messages import NodeTelemetry, Pong, StatusReport
from drlctl.runtime.protocol.events import Tick
from drlctl.runtime.protocol.identity import HostedModels, Identity
from drlctl.runtime.protocol.loading.distribution import Distribution
from drlctl.runtime.protocol.peers.table import Peers
from drlctl.runtime.protocol.queue.scheduler import Scheduler


class StatusReporter:
    """Collects the state of a node's parts."""

    def __init__(
        self,
        identity: Identity,
        models: HostedModels,
        scheduler: Scheduler,
        distribution: Distribution,
        peers: Peers,
        counters: Counter[str],
    ) -> None:
        self._identity, self._models, self._scheduler = identity, models, scheduler
        self._distribution, self._peers, self._counters = distribution, peers, counters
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
        return (own, *(self._peers.up.telemetry(at_s) if self._peers.up is not None else ()))

    def pong(self, sequence: int, at_s: float, others_load: float = 0.0) -> Pong:
        """The answer to the ping with this number."""
        links = self._peers.up.link_views(at_s) if self._peers.up is not None else ()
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
            emulated=self._identity.slowdown > 1 or any(peer.connection.link is not None for peer in self._peers.active),
            telemetry=self.telemetry(at_s),
            links=self._peers.up.link_views(at_s, self._peers.up.outstanding_bytes) if self._peers.up is not None else (),
            counters=dict(counters),
            models=self._models.names,
            providers=self._providers,
            stopping=stopping,
            neighbours=tuple(report for peer in self._peers.neighbours for report in peer.connection.telemetry(at_s)[:1]),
        )
