"""A node's participation in training jobs: one job at a time, in the role that the session assigned.

The node's state machine (runtime/node/machine.py) passes training messages, the training thread's results and ticks to its `Participant`.
A session is the connection of the command that runs the job, such as `drlctl fit`. A role is the state machine of this node's part, such
as client or server; `root` names the job's server. A trainer is the user who follows the job.
`Ports` addresses messages to the nodes above and below.

1. A job begins with a session's FitStart, or with a signed FitInvite that the edge passes down to a device.
2. The server or observer asks the session for the first weights (WeightsQuery).
3. The training thread gets `Prepare`, and loads the network and the data.
4. On `Prepared`, the participant creates the role, and answers with FitReady or an Enrolment. The role then gets the job's messages.
5. FitStop ends the job, and the training thread gets `Forget`.
"""

from __future__ import annotations

import math
from typing import TypeVar

import numpy as np
from msgspec import convert
from msgspec.structs import asdict, replace

from drlctl.runtime.errors import NotAllowed
from drlctl.runtime.messages import (
    Enrolment,
    Failure,
    FitInvite,
    FitQuery,
    FitReady,
    FitReport,
    FitStart,
    FitStop,
    JobView,
    Join,
    Message,
    PartTaken,
    SetTau,
    TensorPart,
    Weights,
    WeightsQuery,
)
from drlctl.runtime.protocol.events import Instruction, Note, Received, Send, TrainingResult
from drlctl.runtime.training.central.client import CentralClient
from drlctl.runtime.training.central.server import CentralServer
from drlctl.runtime.training.common.invitations import Invitations, ReadInvitation, trust_nobody
from drlctl.runtime.training.common.parts import Parts, pack_weights
from drlctl.runtime.training.common.ports import TRANSFER_BASE, Ports
from drlctl.runtime.training.common.relay import Relay
from drlctl.runtime.training.common.role import MAX_REASON_CHARS, RoleBase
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
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload

Carrier = TypeVar("Carrier", Received, Send)

ORPHANED_S = 300.0
"""A node leaves a job on the clients' own data after this time without a message or a new signature of a trainer."""


class Participant:
    """Passes training messages and results to the role of the current job."""

    def __init__(self, ports: Ports, slowdown: float, read_invitation: ReadInvitation = trust_nobody) -> None:
        self._ports = ports
        self._slowdown = slowdown
        self._read_invitation = read_invitation
        self._wanted_at_s = 0.0
        """Last time at which a trainer showed that it still follows the current job."""
        self._start: FitStart | None = None
        """The start of the current job; None without a job. `_prepared` and `_role` are set once the training thread is ready."""
        self._number = 0
        """Number of the last start. The result of a stopped start may arrive after a new start of the same job."""
        self._start_requests: list[tuple[bytes, int]] = []
        """(connection, request id) of each FitStart that waits for its FitReady."""
        self._prepared: Prepared | None = None
        self._role: RoleBase | None = None
        self._is_invited = False
        """Whether this node joined the current job by an invitation from the node above."""
        self._lacks_weights = False
        """Whether the server waits for the weights of the job's model."""
        self._parts = Parts("")
        """The large tensors that are being sent or received in parts."""
        self._invitations = Invitations(ports)

    @property
    def job(self) -> str:
        """Name of the current job, or an empty string."""
        if self._start is None:
            return ""
        return self._start.job.name

    @property
    def next_tick_at_s(self) -> float:
        """Time at which `tick` is due."""
        if self._role is None:
            return math.inf
        return self._role.next_tick_at_s

    def on_message(self, event: Received) -> list[Instruction]:
        """A training message from a session or another node."""
        if not isinstance(event.message, TensorPart | PartTaken):
            return self._split_tensors(self._on_whole(self._mark_if_busy(self._parts.complete(event))), event.at_s)
        if not self.job or event.message.job != self.job:
            return []
        if self._decides_rounds:  # the trainer sends nothing else while it moves weights
            self._wanted_at_s = event.at_s
        return [*self._parts.on_part(event, event.message)]

    def _on_whole(self, event: Received) -> list[Instruction]:
        """Handle a message whose tensors have all arrived."""
        match event.message:
            case FitStart():
                return self._on_start(event.peer, event.message, event.at_s)
            case FitInvite() if event.source == "up":
                return self._on_invitation(event.message, event.at_s)
            case FitInvite(request_id=request_id, job=job):
                if self.job not in {"", job}:
                    return [self._refuse_as_busy(event.peer, request_id)]
                return self._invitations.invite(event.peer, event.message)
            case Enrolment():
                self._invitations.on_enrolment(event.peer, event.message)
                return []
            case Weights(job=job) if job == self.job and self._lacks_weights:
                self._lacks_weights = False
                return [self._prepare(event.payload)]
            case WeightsQuery():
                return [self._give_weights(event.peer, event.message)]
            case FitQuery(request_id=request_id, job=job):
                if job == self.job:
                    self._wanted_at_s = event.at_s
                if job != self.job or self._role is None:
                    return [self._refuse(event.peer, request_id, f"no job {job!r} is running on this node")]
                report = self._role.report(request_id, event.message.since_round)
                return [self._ports.down_control(event.peer, report)]
            case FitStop(job=job, erase=erase) if event.source == "up":
                if self._is_invited and job == self.job:
                    return self.abandon(erase=erase)
                return []
            case FitStop():
                return [*self._invitations.stop(event.message), *self._on_stop(event.peer, event.message)]
            case SetTau(job=job) if job == self.job and not self._decides_rounds:
                if event.source == "down":
                    return self._ports.up_control(event.message)
                return []
            case _ if self._role is not None and getattr(event.message, "job", None) == self.job:
                return self._role.on_message(event)
            case _:
                return []

    def set_tau(self, tau: int, at_s: float) -> list[Instruction]:
        """Send the tau of a decision on this node to the server, if the job's tau is decided."""
        if self._start is None or self._start.job.tau.rule != "decided":
            return []
        if isinstance(self._role, FederatedClient):
            self._role.job_view.decide(at_s)
        # Handle it like a SetTau from below: the job's server applies it, and any other node passes it up.
        message: Message = SetTau(job=self.job, tau=tau)
        return self.on_message(Received(source="down", message=message, payload=NO_PAYLOAD, num_bytes=0, at_s=at_s))

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """A result of the training thread. Results of earlier jobs are dropped."""
        if self._start is None or result.job != self.job:
            return []
        if isinstance(result, Prepared):
            if result.number == self._number:
                return self._on_prepared(result, at_s)
            return []
        if self._role is None:
            return []
        return self._split_tensors(self._role.on_done(result, at_s), at_s)

    def tick(self, at_s: float) -> list[Instruction]:
        """Call the role's `tick` if it is due, or leave a job whose trainer has gone."""
        if self._start is not None and self._start.job.data.is_own and at_s - self._wanted_at_s > ORPHANED_S:
            details = {"job": self.job, "reason": f"no trainer has followed it for {ORPHANED_S:g} s"}
            return [Note(text="the node leaves a job", details=details, level="warning"), *self.abandon()]
        if self._role is not None and at_s >= self._role.next_tick_at_s:
            return self._split_tensors(self._role.tick(at_s), at_s)
        return []

    def on_undelivered(self, transfer_id: int, at_s: float) -> list[Instruction]:
        """A payload to the node above was not sent."""
        if self._role is None or transfer_id < TRANSFER_BASE:
            return []
        return self._split_tensors(self._role.on_undelivered(transfer_id, at_s), at_s)

    def on_upstream_lost(self, at_s: float) -> list[Instruction]:
        """The node above does not respond."""
        if self._role is None:
            return []
        return self._role.on_upstream_lost(at_s)

    def abandon(self, *, erase: bool = False) -> list[Instruction]:
        """Leave the current job, for example after an error, because its state may be wrong. `erase` also deletes its saved state."""
        if self._start is None:
            return []
        job = self.job
        self._start = self._prepared = self._role = None
        self._start_requests = []
        self._is_invited = self._lacks_weights = False
        self._parts = Parts("")
        return [Forget(job=job, erase=erase)]

    def view(self, at_s: float) -> JobView | None:
        """Progress of a job that trains on this node, or None."""
        if self._role is not None and isinstance(self._role, FederatedClient):
            return self._role.view(at_s)
        return None

    @property
    def _decides_rounds(self) -> bool:
        """Whether this node is the job's server or observer, which keeps the records."""
        return self._start is not None and self._start.role in {"root", "observer"}

    # ------------------------------------------------------------ large tensors

    def _split_tensors(self, instructions: list[Instruction], at_s: float) -> list[Instruction]:
        """Return the instructions, with large tensors split into parts."""
        out: list[Instruction] = [*self._parts.drop_stalled(at_s)]
        for instruction in instructions:
            out += self._parts.send(self._mark_if_busy(instruction), at_s) if isinstance(instruction, Send) else [instruction]
        return out

    def _mark_if_busy(self, carrier: Carrier) -> Carrier:
        """A Join is a client's request for a round. While weights are in transit, mark it as busy, so that they are not sent again."""
        if isinstance(carrier.message, Join) and self._parts.is_busy:
            return replace(carrier, message=replace(carrier.message, is_busy=True))
        return carrier

    def _give_weights(self, peer: bytes, query: WeightsQuery) -> Instruction:
        weights = self._role.weights if self._role is not None and query.job == self.job else None
        if weights is None or self._prepared is None:
            return self._refuse(peer, query.request_id, f"this node has no weights of job {query.job!r}")
        if self._prepared.base is not None:
            frozen = self._prepared.base
        else:
            frozen = np.zeros(0, np.float32)
        return Send(
            target="down", peer=peer, message=Weights(request_id=query.request_id, job=query.job), payload=pack_weights([weights, frozen])
        )

    # ------------------------------------------------------------ starting and stopping

    def _on_start(self, peer: bytes, start: FitStart, at_s: float) -> list[Instruction]:
        if self._start is not None and self._start.job != start.job:
            return [self._refuse_as_busy(peer, start.request_id)]
        self._wanted_at_s = at_s
        if self._prepared is not None:  # the job already runs here
            return [self._report_ready(peer, start.request_id, self._prepared)]
        if start.role == "peer" and self._ports.name not in start.clients:
            known = ", ".join(start.clients)
            return [self._refuse(peer, start.request_id, f"the peers are {known}, and not this node, {self._ports.name!r}")]
        self._start_requests.append((peer, start.request_id))
        out = self._begin(start, is_invited=False) if self._start is None else []
        if self._lacks_weights:  # `_begin` may just have set it, and `out` is empty then
            return [self._ports.down_control(peer, WeightsQuery(request_id=start.request_id, job=self.job))]
        return out

    def _on_invitation(self, invite: FitInvite, at_s: float) -> list[Instruction]:
        """Handle an invitation. A new job replaces one from an earlier invitation, because the device may have missed that job's end."""
        if self._start is not None and not self._is_invited:
            return self._enrol(invite.job, error=self._explain_busy())
        try:
            terms = self._read_invitation(invite)
        except NotAllowed as exc:
            return self._enrol(invite.job, error=str(exc))
        job = terms.job
        if self._ports.name not in terms.clients:
            return self._enrol(job.name, error="it is no client of this job")
        self._wanted_at_s = at_s
        if self._start is not None and self._start.job == job:
            return self._enrol(job.name, self._prepared)
        start = FitStart(request_id=invite.request_id, job=job, role="client", client=terms.clients.index(self._ports.name))
        return [*self.abandon(), *self._begin(start, is_invited=True), *self._enrol(job.name)]

    def _enrol(self, job: str, prepared: Prepared | None = None, error: str = "") -> list[Instruction]:
        """Answer an invitation. Without `prepared` and `error`, the answer says that this device is still loading."""
        ready = _as_ready(0, prepared) if prepared is not None else None
        return self._ports.up_control(Enrolment(job=job, client=self._ports.name, ready=ready, error=error[:MAX_REASON_CHARS]))

    def _begin(self, start: FitStart, *, is_invited: bool) -> list[Instruction]:
        self._start = start
        self._number += 1
        self._parts = Parts(start.job.name)
        self._is_invited = is_invited
        self._lacks_weights = start.job.facts is not None and self._decides_rounds  # `facts` describe the job's model
        if self._lacks_weights:
            return []
        return [self._prepare(NO_PAYLOAD)]

    def _prepare(self, weights: Payload) -> Prepare:
        assert self._start is not None
        return Prepare(
            job=self._start.job,
            role=self._start.role,
            node=self._ports.name,
            client=self._start.client,
            slowdown=self._slowdown,
            number=self._number,
            start=weights,
        )

    def _on_prepared(self, prepared: Prepared, at_s: float) -> list[Instruction]:
        requests = self._start_requests
        self._start_requests = []
        if self._is_invited:
            enrolment = self._enrol(prepared.job, None if prepared.error else prepared, prepared.error)
        else:
            enrolment = []
        if prepared.error or self._start is None:
            self._start = None
            return [*enrolment, *(self._refuse(peer, request_id, prepared.error) for peer, request_id in requests)]
        self._prepared = prepared
        self._role = self._make_role(self._start, prepared, at_s)
        return [*enrolment, *(self._report_ready(peer, request_id, prepared) for peer, request_id in requests), *self.tick(at_s)]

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

    def _on_stop(self, peer: bytes, stop: FitStop) -> list[Instruction]:
        request_id = stop.request_id
        job = stop.job
        if job != self.job:
            return [self._refuse(peer, request_id, f"no job {job!r} is running on this node")]
        report = self._role.report(request_id, 0) if self._role is not None else None
        requests = self._start_requests
        refusals = [self._refuse(other, number, f"job {job!r} was stopped before it was ready") for other, number in requests]
        answer = report or FitReport(request_id=request_id, job=job, phase="joining", round=0)
        return [*self.abandon(erase=stop.erase), *refusals, self._ports.down_control(peer, answer)]

    def _report_ready(self, peer: bytes, request_id: int, prepared: Prepared) -> Instruction:
        ready = _as_ready(request_id, prepared)
        if self._role is not None and self._decides_rounds:  # it may have gone on without a session
            ready = replace(ready, resumed_round=self._role.report(request_id, 0).round)
        return self._ports.down_control(peer, ready)

    def _refuse_as_busy(self, peer: bytes, request_id: int) -> Instruction:
        return self._refuse(peer, request_id, self._explain_busy())

    def _explain_busy(self) -> str:
        if self._start is not None and self._start.job.data.is_own:
            return f"busy with job {self.job!r}; if its `drlctl fit` was killed, resume it, or wait for {ORPHANED_S / 60:g} minutes"
        return f"busy with job {self.job!r}; stop it first"

    def _refuse(self, peer: bytes, request_id: int, message: str) -> Instruction:
        return self._ports.down_control(peer, Failure(request_id=request_id, status="bad_input", message=message))


def _as_ready(request_id: int, prepared: Prepared) -> FitReady:
    """Convert `prepared` to a FitReady, copying the fields of the same name."""
    return convert(asdict(prepared) | {"request_id": request_id, "resumed_round": len(prepared.records)}, FitReady)
