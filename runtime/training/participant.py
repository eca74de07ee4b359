"""A node's participation in training jobs: one job at a time, in the role that the session assigned."""

from __future__ import annotations

import math

from drlctl.runtime.messages import Failure, FitQuery, FitReady, FitReport, FitStart, FitStop, JobView, Message, SetTau
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.central.client import CentralClient
from drlctl.runtime.training.central.server import CentralServer
from drlctl.runtime.training.common.ports import TRANSFER_BASE, Ports
from drlctl.runtime.training.common.relay import Relay
from drlctl.runtime.training.common.role import RoleBase
from drlctl.runtime.training.common.tasks import Forget, Prepare, Prepared
from drlctl.runtime.training.federated.backup_client import BackupClient
from drlctl.runtime.training.federated.client import FederatedClient
from drlctl.runtime.training.federated.edge_aggregator import EdgeAggregator
from drlctl.runtime.training.federated.server import FederatedServer
from drlctl.runtime.training.gossip.observer import GossipObserver
from drlctl.runtime.training.gossip.peer import GossipPeer
from drlctl.runtime.training.secure.client import SecureClientRole
from drlctl.runtime.training.secure.server import SecureServer
from drlctl.runtime.training.split.client import SplitClient
from drlctl.runtime.training.split.server import SplitServerRole
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD


class Participant:
    """Passes training messages and results to the role of the current job."""

    def __init__(self, ports: Ports, slowdown: float) -> None:
        self._ports = ports
        self._slowdown = slowdown
        self._start: FitStart | None = None
        self._number = 0
        """Number of the last start. The result of a stopped start may arrive after a new start of the same job."""
        self._start_requests: list[tuple[bytes, int]] = []
        self._prepared: Prepared | None = None
        self._role: RoleBase | None = None

    @property
    def job(self) -> str:
        """Name of the current job, or an empty string."""
        return self._start.job.name if self._start is not None else ""

    @property
    def next_tick_at_s(self) -> float:
        """Time at which `tick` is due."""
        return self._role.next_tick_at_s if self._role is not None else math.inf

    def on_message(self, event: Received) -> list[Instruction]:
        """A training message from a session or another node."""
        match event.message:
            case FitStart():
                return self._on_start(event.peer, event.message)
            case FitQuery(request_id=request_id, job=job):
                if job != self.job or self._role is None:
                    return [self._refuse(event.peer, request_id, f"no job {job!r} is running on this node")]
                report = self._role.report(request_id, event.message.since_round)
                return [self._ports.down_control(event.peer, report)]
            case FitStop(request_id=request_id, job=job):
                return self._on_stop(event.peer, request_id, job)
            case SetTau(job=job) if job == self.job and not self._decides_rounds:
                return self._ports.up_control(event.message) if event.source == "down" else []
            case _ if self._role is not None and getattr(event.message, "job", None) == self.job:
                return self._role.on_message(event)
            case _:
                return []

    def set_tau(self, tau: int, at_s: float) -> list[Instruction]:
        """Send the tau of a decision on this node to the server, if the job's tau is decided."""
        if self._start is None or self._start.job.tau.rule != "decided":
            return []
        if isinstance(self._role, FederatedClient):
            self._role.job_view.decide()
        message: Message = SetTau(job=self.job, tau=tau)
        return self.on_message(Received(source="down", message=message, payload=NO_PAYLOAD, num_bytes=0, at_s=at_s))

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """A result of the trainer. Results of earlier jobs are dropped."""
        if self._start is None or result.job != self.job:
            return []
        if isinstance(result, Prepared):
            return self._on_prepared(result, at_s) if result.number == self._number else []
        return self._role.on_done(result, at_s) if self._role is not None else []

    def tick(self, at_s: float) -> list[Instruction]:
        """Call the role's `tick` if it is due."""
        return self._role.tick(at_s) if self._role is not None and at_s >= self._role.next_tick_at_s else []

    def on_undelivered(self, transfer_id: int, at_s: float) -> list[Instruction]:
        """A payload to the node above was not sent."""
        return self._role.on_undelivered(transfer_id, at_s) if self._role is not None and transfer_id >= TRANSFER_BASE else []

    def on_upstream_lost(self, at_s: float) -> list[Instruction]:
        """The node above does not respond."""
        return self._role.on_upstream_lost(at_s) if self._role is not None else []

    def abandon(self) -> list[Instruction]:
        """Leave the current job after an error, because its state may be wrong."""
        if self._start is None:
            return []
        job = self.job
        self._start = self._prepared = self._role = None
        self._start_requests = []
        return [Forget(job=job)]

    def view(self, at_s: float) -> JobView | None:
        """Progress of a job that trains on this node, or None."""
        return self._role.view(at_s) if isinstance(self._role, FederatedClient) else None

    @property
    def _decides_rounds(self) -> bool:
        return self._start is not None and self._start.role in {"root", "observer"}

    # ------------------------------------------------------------ starting and stopping

    def _on_start(self, peer: bytes, start: FitStart) -> list[Instruction]:
        if self._start is not None and self._start.job != start.job:
            return [self._refuse(peer, start.request_id, f"busy with job {self.job!r}; stop it first")]
        if self._start is not None and self._prepared is not None:
            return [self._ready(peer, start.request_id, self._prepared)]
        if start.role == "peer" and self._ports.name not in start.clients:
            known = ", ".join(start.clients)
            return [self._refuse(peer, start.request_id, f"the peers are {known}, and not this node, {self._ports.name!r}")]
        self._start_requests.append((peer, start.request_id))
        if self._start is not None:
            return []
        self._start = start
        self._number = self._number + 1
        job = start.job
        role = start.role
        name = self._ports.name
        return [Prepare(job=job, role=role, node=name, client=start.client, slowdown=self._slowdown, number=self._number)]

    def _on_prepared(self, prepared: Prepared, at_s: float) -> list[Instruction]:
        requests = self._start_requests
        self._start_requests = []
        if prepared.error or self._start is None:
            self._start = None
            return [self._refuse(peer, request_id, prepared.error) for peer, request_id in requests]
        self._prepared = prepared
        self._role = self._make_role(self._start, prepared, at_s)
        return [*(self._ready(peer, request_id, prepared) for peer, request_id in requests), *self.tick(at_s)]

    def _make_role(self, start: FitStart, prepared: Prepared, at_s: float) -> RoleBase:
        match start.role:
            case "root" if start.job.architecture == "centralised":
                return CentralServer(start.job, start.clients, prepared, self._ports, at_s)
            case "client" if start.job.architecture == "centralised":
                return CentralClient(start.job, prepared, self._ports)
            case "client" if start.job.architecture == "split":
                return SplitClient(start.job, prepared, self._ports)
            case "server":
                return SplitServerRole(start.job, start.clients, self._ports)
            case "root" if start.job.secure_aggregation:
                return SecureServer(start.job, start.clients, prepared, self._ports, at_s)
            case "client" if start.job.secure_aggregation:
                return SecureClientRole(start.job, prepared, self._ports)
            case "root":
                return FederatedServer(start.job, start.clients, prepared, self._ports, at_s)
            case "aggregator":
                return EdgeAggregator(start.job, start.clients, prepared, self._ports)
            case "relay":
                return Relay(start.job, self._ports)
            case "client" if start.job.stragglers is not None and start.job.stragglers.rule == "backup":
                return BackupClient(start.job, start.clients, prepared, self._ports)
            case "client":
                return FederatedClient(start.job, prepared, self._ports)
            case "observer":
                return GossipObserver(start.job, start.clients, prepared, self._ports, at_s)
            case "peer":
                return GossipPeer(start.job, start.clients, prepared, self._ports)

    def _on_stop(self, peer: bytes, request_id: int, job: str) -> list[Instruction]:
        if job != self.job:
            return [self._refuse(peer, request_id, f"no job {job!r} is running on this node")]
        report = self._role.report(request_id, 0) if self._role is not None else None
        self._start = self._prepared = self._role = None
        requests = self._start_requests
        self._start_requests = []
        refusals = [self._refuse(other, number, f"job {job!r} was stopped before it was ready") for other, number in requests]
        answer = report or FitReport(request_id=request_id, job=job, phase="joining", round=0)
        return [Forget(job=job), *refusals, self._ports.down_control(peer, answer)]

    def _ready(self, peer: bytes, request_id: int, prepared: Prepared) -> Instruction:
        ready = FitReady(
            request_id=request_id,
            num_examples=prepared.num_examples,
            num_parameters=prepared.num_parameters,
            resumed_round=len(prepared.records),
        )
        return self._ports.down_control(peer, ready)

    def _refuse(self, peer: bytes, request_id: int, message: str) -> Instruction:
        return self._ports.down_control(peer, Failure(request_id=request_id, status="bad_input", message=message))
