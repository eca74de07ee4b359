"""Starts a training job on running nodes, and follows its progress.

It also restores the roles of restarted nodes.

with FitSession(job, assign_roles(job, upstreams, addresses), start=first_weights) as session:
    session.start()    # a job on the clients' own data calls `enrol` first
    report = session.run()
    weights, frozen = session.download_weights()
    session.stop()

The server is the node with the role `root`, or `observer` in gossip and local training, where the
clients have the role `peer`. The session connects to each node that has an address. A device
without one is reached only through its edge, which passes on an invitation.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidInput, MalformedMessage, PeerLost, RoundFailed
from drlctl.runtime.keys.keyring import read_own_key
from drlctl.runtime.messages import (
    Enrolment,
    Failure,
    FitInvite,
    FitJob,
    FitQuery,
    FitReady,
    FitReport,
    FitStart,
    FitStop,
    Message,
    RoundRecord,
    SetTau,
    WeightsQuery,
)
from drlctl.runtime.training.common.invitations import RENEW_S, Terms, sign_invitation
from drlctl.runtime.training.common.reply_times import PATIENCE_ROUNDS
from drlctl.runtime.training.exchanges import fetch_weights, invite_devices, send_weights
from drlctl.runtime.training.role_assignment import BETWEEN, ROLES_DOWNWARDS, AssignedRole
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

PREPARE_S, PREPARE_NODE_S = 120.0, 10.0
"""The time allowed to import torch, load the data and create the network.

Each node adds PREPARE_NODE_S, because nodes may share cores.
"""
POLL_S = 0.2
CHECK_S = 2.0
"""Interval between checks that every node runs and has its role in the job."""
REPLY_TIMEOUT_S = 5.0
SILENT_S = 10.0
"""A client that has not answered for so long counts as absent at the start."""

_ids = itertools.count(1 << 41)


class EnrolledClient(msgspec.Struct, frozen=True, kw_only=True):
    """A client's reply to the invitation to a job on its own data.

    Without `ready` and `error`, it is absent or still loading.
    """

    name: str
    edge: str = ""
    """Name of the edge above the client."""
    ready: FitReady | None = None
    error: str = ""


class FitSession:
    """One job on running nodes.

    Leaving the `with` block closes the connections; the job continues unless it is stopped.

    A job on the clients' own data continues only for ORPHANED_S (participant.py).
    """

    def __init__(
        self,
        job: FitJob,
        places: Mapping[str, AssignedRole],
        is_gone: Callable[[str], bool] = lambda _: False,
        *,
        start: Sequence[np.ndarray] = (),
        keys: str = "",
    ) -> None:
        """`places` maps each node's name to its address and role.

        `is_gone` says whether a node has ended for good. By default, the session waits for every
        node until its timeouts. `start` holds the initial weights of the job's model (model.py).
        `keys` is the folder of a keyring.
        """
        self._start = start
        self.job = job
        self._places = dict(places)
        self._is_gone = is_gone
        self._stack = ExitStack()
        context = self._stack.enter_context(Context(keys))
        self._keyring = context.keyring
        self._invitation: FitInvite | None = None
        self._signed_at_s = 0.0
        self._checks_data = False
        """Whether invitations ask the clients only to read their data."""
        self._sessions = {
            name: self._stack.enter_context(Session(context, place.address))
            for name, place in self._places.items()
            if place.address
        }
        (self._server,) = (
            name for name, place in self._places.items() if place.role in {"root", "observer"}
        )

    def __enter__(self) -> FitSession:
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()

    # ------------------------------------------------------------ life of a job

    def enrol(self) -> list[EnrolledClient]:
        """Invite the clients of a job on their own data to load it, and return each client's reply.

        All clients first read their data. They load the network only if none has refused.
        Raises InvalidInput if an edge is busy with another job, NotAllowed, and PeerLost if no edge
        answers.
        """
        found = {name: EnrolledClient(name=name) for name in self._clients}
        found |= self._await_clients(self._clients, checks_data=True)
        if not any(client.error for client in found.values()):
            checked = [name for name, client in found.items() if client.ready is not None]
            found |= self._await_clients(checked, checks_data=False)
        return list(found.values())

    def _await_clients(
        self, names: Sequence[str], *, checks_data: bool
    ) -> dict[str, EnrolledClient]:
        """Invite all clients, and return the replies of those with these names.

        Once a quorum is ready, the others get a few times as long, but at least PREPARE_S.
        """
        self._checks_data = checks_data
        self._invitation = None
        found = {name: EnrolledClient(name=name) for name in names}
        # Client without a final reply -> when it was last heard.
        awaited = dict.fromkeys(found, time.perf_counter())
        began_at_s = time.perf_counter()
        until_s = math.inf
        while awaited and time.perf_counter() < until_s:
            for edge, reply in self._invite():
                name = reply.client
                # A reply to the check of the data may arrive after its end. It has no network.
                is_stale = not checks_data and reply.ready and not reply.ready.num_parameters
                if name in awaited and reply.is_final and not is_stale:
                    found[name] = EnrolledClient(
                        name=name, edge=edge, ready=reply.ready, error=reply.error
                    )
                    del awaited[name]
                elif name in awaited:
                    found[name] = EnrolledClient(name=name, edge=edge)
                    awaited[name] = time.perf_counter()

            num_ready = sum(client.ready is not None for client in found.values())
            if num_ready >= self.job.quorum_fraction * len(self._clients):
                patience_s = max(PREPARE_S, PATIENCE_ROUNDS * (time.perf_counter() - began_at_s))
                until_s = min(until_s, began_at_s + patience_s)

            awaited = {
                name: heard_s
                for name, heard_s in awaited.items()
                if time.perf_counter() - heard_s < SILENT_S
            }
            # Only a pause; a message is dropped.
            self._sessions[self._server].receive(POLL_S if awaited else 0.0)
        return found

    def start(
        self, timeout_s: float | None = None, given_up: Callable[[], bool] = lambda: False
    ) -> dict[str, FitReady]:
        """Give every node its role, from the top down. All nodes load at the same time.

        Clients with their own data get their roles from `enrol` instead. Their edges, if
        unreachable now, get theirs later from `revive`.

        Raises InvalidInput if a node refuses its role; PeerLost if one has ended or is not ready in
        time, or if `given_up` returns true.
        """
        if self.job.data.is_own:
            requests = {self._server: self._send_start(self._server)}
            for name in self._between:
                with suppress(PeerLost):
                    requests[name] = self._send_start(name)
        else:
            requests = {name: self._send_start(name) for name in self._sort_nodes()}

        def check() -> None:
            for name in requests:
                self._check(name)
            if given_up():
                raise PeerLost(f"job {self.job.name!r} was cancelled before all nodes were ready")

        limit_s = PREPARE_S + PREPARE_NODE_S * len(requests) if timeout_s is None else timeout_s
        until_s = time.perf_counter() + limit_s
        ready = {}
        for name, request_id in requests.items():
            try:
                ready[name] = self._await_ready(name, request_id, until_s, check)
            except PeerLost as exc:
                check()
                raise PeerLost(
                    f"{name} was not ready for job {self.job.name!r} within {limit_s:g} s;"
                    f" {len(ready)} of {len(requests)} nodes were: use fewer clients, or a host"
                    " that is less busy"
                ) from exc
        return ready

    def run(
        self,
        on_record: Callable[[RoundRecord, FitReport], None] | None = None,
        timeout_s: float = float("inf"),
        on_trouble: Callable[[str], None] = lambda _: None,
    ) -> FitReport:
        """Follow the job until it is done, and restore the roles of nodes that restart.

        Args:
            on_record: Called with each new record, and the report that has brought it.
            timeout_s: How long the job may take.
            on_trouble: Called with each new message of the server about a job that continues.

        Returns:
            The last report, with the records of all rounds.

        Raises:
            RoundFailed: The job has failed.
            PeerLost: The server does not answer, the server or all clients have ended, or the job
                is not done within `timeout_s`.
        """
        records: dict[int, RoundRecord] = {}
        until_s = time.perf_counter() + timeout_s
        check_at_s = 0.0
        message = ""
        while True:
            report = self._fetch_new_records(records, on_record)
            if report.phase == "failed":
                raise RoundFailed(f"job {self.job.name!r}: {report.message}")
            if report.message not in {"", message}:
                on_trouble(report.message)

            message = report.message
            if report.phase == "done" and max(records, default=0) >= report.round:
                return replace(report, records=tuple(records[number] for number in sorted(records)))
            if time.perf_counter() > until_s:
                raise PeerLost(
                    f"job {self.job.name!r} was not done within {timeout_s:g} s: {report.round}"
                    " rounds"
                )
            if time.perf_counter() > check_at_s:
                self._check_clients(report)
                self.revive()
                check_at_s = time.perf_counter() + CHECK_S
            self._sessions[self._server].receive(POLL_S)  # only a pause; a message is dropped

    def _fetch_new_records(
        self,
        records: dict[int, RoundRecord],
        on_record: Callable[[RoundRecord, FitReport], None] | None,
    ) -> FitReport:
        """Add the records of later rounds to `records`, and return the server's report."""
        report = self.report(max(records, default=0))
        for record in report.records:
            records[record.round] = record
            if on_record is not None:
                on_record(record, report)
        return report

    def report(self, since_round: int = 0, patience_s: float = PREPARE_S) -> FitReport:
        """The server's report.

        Raises PeerLost if the server, or one restarted in its place, does not answer within
        `patience_s`.

        If the server has ended, raises PeerLost within REPLY_TIMEOUT_S.
        """
        until_s = time.perf_counter() + patience_s
        while True:
            self._check(self._server)
            try:
                reply = self._query(self._server, since_round)
            except PeerLost:
                if time.perf_counter() > until_s:
                    raise
                continue

            if isinstance(reply, FitReport):
                return reply
            # The server does not know the job, as after a restart. So it gets its role again.
            self._await_ready(
                self._server,
                self._send_start(self._server),
                until_s + REPLY_TIMEOUT_S,
                lambda: self._check(self._server),
            )

    def download_weights(self) -> list[np.ndarray]:
        """The server's latest weights float32 [P], and the frozen ones float32 [F].

        Raises InvalidInput for a `local` job, PeerLost.
        """
        return fetch_weights(
            self._sessions[self._server], WeightsQuery(request_id=next(_ids), job=self.job.name)
        )

    def set_tau(self, tau: int) -> None:
        """Set the local steps per round (tau) of the following rounds.

        Each record has the value that its round used.

        Raises InvalidInput for a tau outside 1..max_tau, or a job whose rule is not `decided`.
        """
        rule = self.job.tau
        if rule.rule != "decided" or not 1 <= tau <= rule.max_tau:
            raise InvalidInput(
                f"set_tau needs a job with tau.rule 'decided' and tau in 1..{rule.max_tau}, got"
                f" {rule.rule!r} and {tau}"
            )
        self._sessions[self._server].send(SetTau(job=self.job.name, tau=tau))

    def revive(self) -> None:
        """Restore the roles of nodes that have restarted. Skips nodes that do not answer.

        `report` restores the server's role, and edges restore the roles of the devices that they
        invite.
        """
        for name in self._list_present():
            try:
                # A node without its role answers with a Failure. The query starts at the last
                # round, because no records are needed.
                if name != self._server and isinstance(
                    self._query(name, self.job.rounds, connect_s=POLL_S), Failure
                ):
                    # No need to wait for FitReady: the node joins when it is ready.
                    self._send_start(name)
            except PeerLost:
                continue

        # Some devices have no address, and need the invitation.
        if len(self._sessions) < len(self._places):
            with suppress(PeerLost, InvalidInput):
                self._invite()

    def stop(self, *, erase: bool = False) -> None:
        """Stop the job on every node that answers.

        `erase` also removes the job's state from the nodes' disks.

        Requests go to all nodes before the first reply is awaited.
        """
        stop = FitStop(request_id=next(_ids), job=self.job.name, erase=erase)
        asked = []
        for name in self._list_present():
            with suppress(PeerLost):
                self._sessions[name].send(stop, timeout_s=REPLY_TIMEOUT_S)
                asked.append(name)

        until_s = time.perf_counter() + REPLY_TIMEOUT_S
        for name in asked:
            with suppress(PeerLost):
                self._sessions[name].answer(
                    stop.request_id, max(POLL_S, until_s - time.perf_counter())
                )

    # ------------------------------------------------------------ details

    def _sort_nodes(self) -> list[str]:
        return sorted(
            self._sessions, key=lambda name: ROLES_DOWNWARDS.index(self._places[name].role)
        )

    @property
    def _clients(self) -> tuple[str, ...]:
        return tuple(
            name for name, place in self._places.items() if place.role in {"client", "peer"}
        )

    @property
    def _between(self) -> list[str]:
        """The nodes between the clients and the server."""
        return [name for name, place in self._places.items() if place.role in BETWEEN]

    def _invite(self) -> list[tuple[str, Enrolment]]:
        """Invite the devices, and return (edge name, answer) for each device that answered.

        Raises the errors of `invite_devices`, but PeerLost only if all edges are lost.
        """
        edges = [self._server] if self.job.root == "edge" else self._between
        replies = []
        lost = []
        for edge in edges:
            try:
                replies += [
                    (edge, reply)
                    for reply in invite_devices(
                        self._sessions[edge], self._make_invitation(), REPLY_TIMEOUT_S
                    )
                ]
            except PeerLost as exc:
                lost.append(f"{edge}: {exc}")

        if len(lost) == len(edges):
            raise PeerLost("\n".join(lost))
        return replies

    def _make_invitation(self) -> FitInvite:
        now_s = time.time()
        if self._invitation is None or abs(now_s - self._signed_at_s) > RENEW_S:
            key = self._keyring.own if self._keyring is not None else read_own_key()
            terms = Terms(
                job=self.job,
                clients=self._clients,
                signed_at_s=now_s,
                checks_data=self._checks_data,
            )
            self._invitation = sign_invitation(terms, key)
            self._signed_at_s = now_s
        return replace(self._invitation, request_id=next(_ids))

    def _list_present(self) -> list[str]:
        """List the nodes that have not ended. Contacting any other node would cost a timeout."""
        return [name for name in self._sort_nodes() if not self._is_gone(name)]

    def _check(self, name: str) -> None:
        if self._is_gone(name):
            raise PeerLost(
                f"{name} has ended, and job {self.job.name!r} cannot continue without it"
            )

    def _check_clients(self, report: FitReport) -> None:
        """Raise PeerLost if no client is reachable.

        Otherwise the server would wait for deadlines.
        """
        if self.job.architecture == "centralised" and (report.joined or report.phase != "joining"):
            return  # the server already has examples to train on
        if all(map(self._is_cut_off, self._clients)):
            gone = ", ".join(filter(self._is_gone, self._sort_nodes()))
            raise PeerLost(
                f"job {self.job.name!r} cannot continue without clients; ended nodes: {gone}"
            )

    def _is_cut_off(self, client: str) -> bool:
        """Whether the client, or a node between it and the server, has ended."""
        upstreams = [
            name
            for name, place in self._places.items()
            if place.role in BETWEEN and client in place.clients
        ]
        return any(self._is_gone(name) for name in (client, *upstreams))

    def _send_start(self, name: str) -> int:
        place = self._places[name]
        request_id = next(_ids)
        start = FitStart(
            request_id=request_id,
            job=self.job,
            role=place.role,
            clients=place.clients,
            client=place.client,
        )
        self._sessions[name].send(start)
        return request_id

    def _await_ready(
        self, name: str, request_id: int, until_s: float, check: Callable[[], None]
    ) -> FitReady:
        reply = self._await_reply(name, request_id, until_s, check)
        if isinstance(reply, WeightsQuery):  # the node needs the initial weights before it is ready
            send_weights(self._sessions[name], reply, self._start)
            reply = self._await_reply(name, request_id, time.perf_counter() + PREPARE_S, check)
        if isinstance(reply, Failure):
            raise InvalidInput(f"{name}: {reply.message}")
        if not isinstance(reply, FitReady):
            raise MalformedMessage(f"{name}: expected FitReady, got {type(reply).__name__}")
        return reply

    def _query(self, name: str, since_round: int, connect_s: float = REPLY_TIMEOUT_S) -> Message:
        request_id = next(_ids)
        self._sessions[name].send(
            FitQuery(request_id=request_id, job=self.job.name, since_round=since_round),
            timeout_s=connect_s,
        )
        return self._sessions[name].answer(request_id, REPLY_TIMEOUT_S)

    def _await_reply(
        self, name: str, request_id: int, until_s: float, check: Callable[[], None]
    ) -> Message:
        """Wait for a reply, and call `check` regularly, which raises if no reply can come."""
        while True:
            rest_s = until_s - time.perf_counter()
            try:
                return self._sessions[name].answer(request_id, min(rest_s, CHECK_S))
            except PeerLost:
                check()
                if rest_s <= CHECK_S:
                    raise
