"""A node's participation in training jobs, one at a time, in the role that the session assigned.

The node's state machine passes training messages, the training thread's results and ticks to its
`Participant`, which resumes the job's coroutines. A session is the connection of the command that
runs the job, such as `drlctl fit`. A trainer is the user who follows the job.

1. A job begins with a session's FitStart, or with a signed FitInvite that the edge passes down to a
   device.
2. The server or observer asks the session for the first weights (WeightsQuery).
3. The training thread gets `Prepare`, and loads the data and the network. An invited device first
   loads only its data, and the network once the trainer has seen that all clients' data are good.
4. On `Prepared`, the participant starts the role (roles.py), and answers with FitReady or an
   Enrolment.
5. FitStop ends the job, and the training thread gets `Forget`.
"""

from __future__ import annotations

import itertools
import math

import numpy as np
from msgspec import convert
from msgspec.structs import asdict, replace

from drlctl.runtime.core.events import Instruction, Note, Received, Send, TrainingResult
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.errors import NotAllowed
from drlctl.runtime.messages import (
    Ack,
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
    PartTaken,
    Routed,
    SetTau,
    TensorPart,
    Weights,
    WeightsQuery,
)
from drlctl.runtime.training.common.calls import MAX_REASON_CHARS, JobNode
from drlctl.runtime.training.common.invitations import Invitations, ReadInvitation, trust_nobody
from drlctl.runtime.training.common.loop import JobLoop
from drlctl.runtime.training.common.parts import Parts, pack_weights
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.tasks import Forget, Prepare, Prepared
from drlctl.runtime.training.federated.client import FederatedClient
from drlctl.runtime.training.federated.tasks import StepsTaken
from drlctl.runtime.training.roles import start_role
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload

ORPHANED_S = 300.0
"""The time after which a node leaves a job on the clients' own data that nobody follows.

A message, or a new signature of a trainer, restarts the time.
"""


class Participant:
    """Starts and stops jobs, and passes events to the current one."""

    def __init__(
        self, ports: Ports, slowdown: float, read_invitation: ReadInvitation = trust_nobody
    ) -> None:
        self._ports = ports
        self._slowdown = slowdown
        self._read_invitation = read_invitation
        self._wanted_at_s = 0.0
        """Last time at which a trainer showed that it still follows the current job."""
        self._start: FitStart | None = None
        """The start of the current job; None without a job.

        `_node` and `role` are set once the training thread is ready.
        """
        self._numbers = itertools.count(1)
        self._preparing = 0
        """Number of the last start's Prepare.

        The result of a stopped start may arrive after a new start of the same job.
        """
        self._start_requests: list[tuple[bytes, int]] = []
        """(connection, request id) of each FitStart that waits for its FitReady."""
        self._node: JobNode | None = None
        self.role: JobLoop | FederatedClient | None = None
        self._is_invited = False
        """Whether this node joined the current job by an invitation from the upstream node."""
        self._checks_data = False
        """Whether the invitation so far asks only for a check of the data."""
        self._checked: Prepared | None = None
        """The result of that check."""
        self._lacks_weights = False
        """Whether the server waits for the weights of the job's model."""
        self._parts = Parts("")
        """The large tensors that are being sent or received in parts."""
        self._invitations = Invitations(ports)

    def configure(self, slowdown: float, power: tuple[ComputePower, RadioPower] | None) -> None:
        """Use these power models from now on, and this emulated slowdown from the next job on."""
        self._slowdown = slowdown
        self._ports.power = power

    @property
    def job(self) -> str:
        """Name of the current job, or an empty string."""
        if self._start is None:
            return ""
        return self._start.job.name

    @property
    def next_tick_at_s(self) -> float:
        """Time at which `tick` is due."""
        if self._checked is not None:  # the data take memory, even if the trainer has gone
            return self._wanted_at_s + ORPHANED_S + 1.0
        if self._node is None:
            return math.inf
        return self._node.next_tick_at_s

    def on_message(self, event: Received) -> list[Instruction]:
        """A training message from a session or another node."""
        if not isinstance(event.message, TensorPart | PartTaken):
            self._on_whole(self._parts.complete(event))
            return self._resume(event.at_s)
        if not self.job or event.message.job != self.job:
            return []
        if self._decides_rounds:  # the trainer sends nothing else while it moves weights
            self._wanted_at_s = event.at_s
        if self._node:
            self._node.progress += 1
        return [*self._parts.on_part(event, event.message)]

    def _on_whole(self, event: Received) -> None:
        """Handle a message whose tensors have all arrived."""
        peer = event.peer
        self._acknowledge(event)

        match message := event.message:
            case FitStart():
                self._on_start(peer, message, event.at_s)
            case FitInvite():
                self._route_invitation(event, message)
            case Enrolment():
                self._invitations.on_enrolment(peer, message)
            case Weights(job=self.job) if self._lacks_weights:
                self._lacks_weights = False
                self._prepare(event.payload)
            case WeightsQuery():
                self._give_weights(peer, message)
            case FitQuery():
                self._on_query(peer, message, event.at_s)
            case FitStop():
                self._route_stop(event, message)
            case SetTau(job=self.job) if event.source == "down":
                self._pass_tau(message.tau)
            case Routed(job=self.job) if self._node:
                self._pass_to_role(self._node, event)

    def _acknowledge(self, event: Received) -> None:
        """Acknowledge a message with tensors that a downstream node has sent for a job."""
        if isinstance(event.message, Routed) and event.source == "down" and event.payload.frames:
            self._ports.down(event.peer, Ack(request_id=event.message.request_id))

    def _route_invitation(self, event: Received, invite: FitInvite) -> None:
        """Consider an invitation from upstream, or pass a session's on to the devices."""
        if event.source == "up":
            self._on_invitation(invite, event.at_s)
        elif self.job not in {"", invite.job}:
            self._refuse(event.peer, invite.request_id, self._explain_busy())
        else:
            self._invitations.invite(event.peer, invite)

    def _on_query(self, peer: bytes, query: FitQuery, at_s: float) -> None:
        """Report the job's progress, or refuse if the job is not running here."""
        is_own_job = query.job == self.job
        if is_own_job:
            self._wanted_at_s = at_s

        if is_own_job and self._node:
            self._ports.down(peer, self._report(query.request_id, query.since_round))
        else:
            self._refuse(peer, query.request_id, f"no job {query.job!r} is running on this node")

    def _route_stop(self, event: Received, stop: FitStop) -> None:
        """Handle a session's FitStop. One from upstream ends only a job with an invitation."""
        if event.source != "up":
            self._on_stop(event.peer, stop)
        elif stop.job == self.job and self._is_invited:
            self._leave(erase=stop.erase)

    def _pass_to_role(self, node: JobNode, event: Received) -> None:
        """Give a message of the job to the coroutines of the node's role."""
        # A call or a reply may be in transit.
        if isinstance(event.message, Join) and self._parts.is_busy:
            event = replace(event, message=replace(event.message, is_busy=True))
        node.now_s = max(node.now_s, event.at_s)
        node.receive(event)

    def set_tau(self, tau: int, at_s: float) -> list[Instruction]:
        """Send the tau of a decision on this node to the server, if the job's tau is decided."""
        if self._start is None or self._start.job.tau.rule != "decided":
            return []
        if isinstance(self.role, FederatedClient):
            self.role.job_view.decide(at_s)
        self._pass_tau(tau)
        return self._flush(at_s)

    def _pass_tau(self, tau: int) -> None:
        if isinstance(self.role, JobLoop):
            self.role.decided_tau = tau
        else:
            self._ports.up(SetTau(job=self.job, tau=tau))

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """A result of the training thread. Those that nobody awaits are dropped."""
        if self._start and result.number == self._preparing:
            self._on_prepared(self._start, result, at_s)
        elif self._node and result.number in self._node.results:
            self._node.progress += 1
            if not isinstance(result, StepsTaken):
                self._node.results[result.number] = result
            elif isinstance(self.role, FederatedClient):
                self.role.job_view.advance(result.round, result.num_steps)
        return self._resume(at_s)

    def tick(self, at_s: float) -> list[Instruction]:
        """Resume the coroutines whose deadlines have passed, or leave a job without a trainer."""
        if (
            self._start is not None
            and self._start.job.data.is_own
            and at_s - self._wanted_at_s > ORPHANED_S
        ):
            details = {
                "job": self.job,
                "reason": f"no trainer has followed it for {ORPHANED_S:g} s",
            }
            return [
                Note(text="the node leaves a job", details=details, level="warning"),
                *self.abandon(at_s),
            ]
        return self._resume(at_s)

    def on_undelivered(self, transfer_id: int) -> None:
        """A payload to the upstream node was not sent."""
        if self._node:
            self._node.on_undelivered(transfer_id)
            if transfer_id == self._ports.last_transfer:
                self._node.sent_round = -1

    def abandon(self, at_s: float) -> list[Instruction]:
        """Leave the current job, for example after an error, because its state may be wrong."""
        self._leave()
        return self._flush(at_s)

    def view(self, at_s: float) -> JobView | None:
        """Progress of a job that trains on this node, or None."""
        if isinstance(self.role, FederatedClient):
            return self.role.job_view.view(at_s, self._ports.unacknowledged_bytes)
        return None

    @property
    def _decides_rounds(self) -> bool:
        """Whether this node is the job's server or observer, which keeps the records."""
        return self._start is not None and self._start.role in {"root", "observer"}

    def _resume(self, at_s: float) -> list[Instruction]:
        if self._node:
            self._node.now_s = max(self._node.now_s, at_s)
            self._node.run()
        return self._flush(at_s)

    def _flush(self, at_s: float) -> list[Instruction]:
        """Take the instructions so far, with large tensors split into parts.

        Heartbeats say busy while tensors are in transit.
        """
        instructions = self._ports.out
        self._ports.out = []
        out: list[Instruction] = [*self._parts.drop_stalled(at_s)]
        for each in instructions:
            if not isinstance(each, Send):
                out.append(each)
            elif isinstance(each.message, Join) and (
                self._parts.is_busy or self._ports.is_sending(at_s)
            ):
                out.append(replace(each, message=replace(each.message, is_busy=True)))
            else:
                out += self._parts.send(each, at_s)
        return out

    def _give_weights(self, peer: bytes, query: WeightsQuery) -> None:
        loop = self.role
        if (
            not isinstance(loop, JobLoop)
            or query.job != self.job
            or loop.job.architecture == "local"
        ):
            self._refuse(peer, query.request_id, f"this node has no weights of job {query.job!r}")
            return

        base = loop.node.prepared.base
        payload = pack_weights([loop.weights, np.zeros(0, np.float32) if base is None else base])
        self._ports.out.append(
            Send(
                target="down",
                peer=peer,
                message=Weights(request_id=query.request_id, job=query.job),
                payload=payload,
            )
        )

    def _report(self, request_id: int, since_round: int = 0) -> FitReport:
        if isinstance(self.role, JobLoop):
            return self.role.report(request_id, since_round)
        return FitReport(
            request_id=request_id,
            job=self.job,
            phase="training" if self._node else "joining",
            round=0,
        )

    # ------------------------------------------------------------ starting and stopping

    def _on_start(self, peer: bytes, start: FitStart, at_s: float) -> None:
        if self._start is not None and self._start.job != start.job:
            self._refuse(peer, start.request_id, self._explain_busy())
            return

        self._wanted_at_s = at_s
        if self._node:  # the job already runs here
            self._ports.down(peer, self._make_ready(self._node.prepared, start.request_id))
        elif start.role == "peer" and self._ports.name not in start.clients:
            self._refuse(
                peer,
                start.request_id,
                f"the peers are {', '.join(start.clients)}, and not this node,"
                f" {self._ports.name!r}",
            )
        else:
            self._start_requests.append((peer, start.request_id))
            if self._start is None or self._checks_data:
                self._begin(start, is_invited=False)
            if self._lacks_weights:
                self._ports.down(peer, WeightsQuery(request_id=start.request_id, job=self.job))

    def _on_invitation(self, invite: FitInvite, at_s: float) -> None:
        """Handle an invitation.

        A new job replaces one from an earlier invitation, because the device may have missed that
        job's end.
        """
        try:
            if self._start is not None and not self._is_invited:
                raise NotAllowed(self._explain_busy())
            terms = self._read_invitation(invite)
            if self._ports.name not in terms.clients:
                raise NotAllowed("it is no client of this job")
        except NotAllowed as exc:
            self._enrol(invite.job, str(exc))
            return

        self._wanted_at_s = at_s
        if self._start is None or self._start.job != terms.job:
            self._leave()
            start = FitStart(
                request_id=invite.request_id,
                job=terms.job,
                role="client",
                client=terms.clients.index(self._ports.name),
            )
            self._begin(start, is_invited=True, checks_data=terms.checks_data)
        elif self._checks_data and not terms.checks_data:
            self._begin(self._start, is_invited=True)
        self._enrol(self.job)

    def _enrol(self, job: str, error: str = "") -> None:
        """Answer an invitation: this device refuses, is ready, or is still loading."""
        prepared = self._node.prepared if self._node else self._checked
        ready = self._make_ready(prepared, 0) if prepared and not error else None
        self._ports.up(
            Enrolment(job=job, client=self._ports.name, ready=ready, error=error[:MAX_REASON_CHARS])
        )

    def _begin(self, start: FitStart, *, is_invited: bool, checks_data: bool = False) -> None:
        self._start = start
        self._checks_data = checks_data
        self._checked = None
        self._preparing = next(self._numbers)
        self._parts = Parts(start.job.name)
        self._ports.radio_joules = 0.0
        self._is_invited = is_invited
        # `facts` describe the job's model.
        self._lacks_weights = start.job.facts is not None and self._decides_rounds
        if not self._lacks_weights:
            self._prepare(NO_PAYLOAD)

    def _prepare(self, weights: Payload) -> None:
        start = self._start
        assert start is not None
        task = Prepare(
            job=start.job,
            role=start.role,
            node=self._ports.name,
            client=start.client,
            slowdown=self._slowdown,
            number=self._preparing,
            start=weights,
            checks_data=self._checks_data,
        )
        self._ports.out.append(task)

    def _on_prepared(self, start: FitStart, result: TrainingResult, at_s: float) -> None:
        if isinstance(result, Prepared) and self._checks_data:
            self._checked = result
            self._enrol(start.job.name)
            return

        if isinstance(result, Prepared):
            self._node = JobNode(start, result, self._ports, self._numbers, at_s)
            self.role = start_role(self._node, start.role)
        else:
            self._start = None
        if self._is_invited:
            self._enrol(start.job.name, result.error)

        for peer, request_id in self._start_requests:
            if self._node:
                self._ports.down(peer, self._make_ready(self._node.prepared, request_id))
            else:
                self._refuse(peer, request_id, result.error)
        self._start_requests = []

    def _on_stop(self, peer: bytes, stop: FitStop) -> None:
        self._invitations.stop(stop)
        if stop.job != self.job:
            self._refuse(peer, stop.request_id, f"no job {stop.job!r} is running on this node")
            return
        for other, request_id in self._start_requests:
            self._refuse(other, request_id, f"job {stop.job!r} was stopped before it was ready")
        report = self._report(stop.request_id)
        self._leave(erase=stop.erase)
        self._ports.down(peer, report)

    def _leave(self, *, erase: bool = False) -> None:
        """End the current job, if there is one. `erase` also deletes its saved state."""
        if self._node:
            self._node.cancel(*self._node.waiting)
        if self._start:
            self._ports.out.append(Forget(erase=erase))
        self._start = self._node = self.role = self._checked = None
        self._start_requests = []
        self._is_invited = self._lacks_weights = self._checks_data = False
        self._parts = Parts("")

    def _make_ready(self, prepared: Prepared, request_id: int) -> FitReady:
        """A FitReady with the fields of the same name in `Prepared`.

        The job may have gone on without a session.
        """
        return convert(
            asdict(prepared)
            | {"request_id": request_id, "resumed_round": self._report(request_id).round},
            FitReady,
        )

    def _explain_busy(self) -> str:
        if self._start is not None and self._start.job.data.is_own:
            return (
                f"busy with job {self.job!r}; if its `drlctl fit` was killed, resume it, or wait"
                f" for {ORPHANED_S / 60:g} minutes"
            )
        return f"busy with job {self.job!r}; stop it first"

    def _refuse(self, peer: bytes, request_id: int, message: str) -> None:
        self._ports.down(peer, Failure(request_id=request_id, status="bad_input", message=message))
