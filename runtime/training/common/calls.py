"""The remote call of training jobs.

This is the only code that handles lost, repeated and late messages.

    client ──Join──► server                      a heartbeat: the client is there, busy or idle
    server ──Call──► client ──Reply──► server    at most one call per client at a time

A call is sent again, with exponential backoff, when its client turns out to be idle. So a client
that trains or is gone gets no copies. The client runs each call once: it answers a copy with the
stored reply, and ignores older calls. A newer call cancels the running one.
"""

from __future__ import annotations

import math
import secrets
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from drlctl.runtime.core.events import Received, TrainingResult
from drlctl.runtime.errors import DrlctlError, RoundFailed
from drlctl.runtime.messages import Call, CallId, Contribution, FitStart, Join, Reply
from drlctl.runtime.training.common.coroutines import Coroutines, Routine, wait_until
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.reply_times import ReplyTimes
from drlctl.runtime.training.common.tasks import CancelTask, Computation, Prepared
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload
from drlctl.runtime.transport.retry import RetransmissionTimer

HEARTBEAT_S = 1.0
FIRST_HEARTBEAT_S = 0.2
"""The heartbeat interval before the first call of a job on the clients' own data.

The server of such a job starts after its clients.
"""
RETRY_S = 2.0
"""Minimum time before a call is sent again, because it may still be in transit."""
MAX_RETRY_S = 60.0
"""Limit of the backoff. Source: RFC 6298, section 2.5."""
ABSENT_S = 20.0
"""A client that has been silent for this long counts as absent."""
MAX_REASON_CHARS = 500
MAX_REMEMBERED = 64
"""Calls per client whose ids are kept.

A copy of an earlier one is still recognised, unless its caller has restarted since.
"""
SILENT = "it has sent no update in time"
"""The error of a call that times out."""
STALLED = "it hangs, or is far slower than usual"


class Parcel(NamedTuple):
    """The body of a call or a reply, with its tensors."""

    body: Any
    payload: Payload = NO_PAYLOAD


class Invocation(NamedTuple):
    """A call as its handler gets it."""

    client: str
    payload: Payload
    until_s: float


@dataclass(slots=True)
class JoinedClient:
    """A client that has joined, as its caller knows it."""

    joined: Join
    peer: bytes = b""
    heard_at_s: float = 0.0
    idle_at_s: float = -math.inf
    """Arrival of the last heartbeat that was not busy."""
    awaited: CallId | None = None
    reply: tuple[Reply, Payload] | None = None
    transfer_s: float = 0.0
    """Time that the last call and its reply spent on links."""
    timer: RetransmissionTimer = field(default_factory=lambda: RetransmissionTimer(RETRY_S))
    """Only for calls with tensors, whose round trips are much longer than those of others."""
    reply_times: ReplyTimes = field(default_factory=ReplyTimes)
    """Also only for calls with tensors."""


class JobNode(Coroutines):
    """A node as the coroutines of a job see it.

    They `call` clients, `compute` in the training thread, and register `handlers`.
    """

    def __init__(
        self,
        start: FitStart,
        prepared: Prepared,
        ports: Ports,
        numbers: Iterator[int],
        now_s: float,
    ) -> None:
        """`numbers` identify tasks and calls, and never repeat on this node."""
        super().__init__(now_s)
        self.job = start.job
        self.clients = start.clients
        self.prepared = prepared
        self.ports = ports
        self.handlers: dict[type, Callable[[Any, Invocation], Awaitable[Parcel]]] = {}
        """The only calls that this node accepts, by the type of their body."""
        self.answers_for: tuple[str, ...] = (ports.name,)
        self.listener: Callable[[Received], None] = lambda _: None
        """Also gets every message of the job, for those that need no reply."""
        self.on_undelivered: Callable[[int], None] = lambda _: None
        """Gets the id of a transfer that the socket could not send."""
        self.members: dict[str, JoinedClient] = {}
        self.results: dict[int, TrainingResult | None] = {}
        """Number of each awaited task -> its result, once the training thread has it."""
        self.up_bytes = Counter[str]()
        self.down_bytes = Counter[str]()
        """Bytes of calls by client.

        Whoever reports them resets them, like `up_bytes` and `refused`.
        """
        self.refused = Counter[str]()
        self.base_digest = prepared.base_digest
        """Digest of the frozen weights that this node has."""
        self.sent_round = -1
        """Round of the last update, or -1 if it did not leave this node.

        Error feedback keeps its state only after one that left.
        """
        self.progress = 0
        """Rises with each minibatch and each part of a transfer. Heartbeats carry it."""
        self._numbers = numbers
        self._instance = secrets.token_bytes(4)
        self._seen: dict[str, deque[CallId]] = {}
        self._serving: dict[str, Routine] = {}
        self._replies: dict[str, tuple[Reply, Payload]] = {}

    def receive(self, event: Received) -> None:
        """Handle a message of the job.

        runtime/core/permissions.py has checked its `client` against the sender's key.
        """
        match event.source, event.message:
            case "down", Join(client=name) as join if name in self.clients and join.num_examples:
                self._on_heartbeat(join, event.peer)
            case "down", Reply(client=name) as reply if name in self.members:
                member = self.members[name]
                member.heard_at_s = self.now_s
                member.reply_times.note_reply(reply.id, self.now_s)
                self.up_bytes[name] += event.num_bytes
                if reply.id == member.awaited:
                    member.reply = reply, event.payload
                elif isinstance(reply.body, Contribution):
                    self.refused["late"] += 1
            case "up", Call() as call if call.client in self.answers_for:
                self._accept(call, event.payload)
        self.listener(event)

    def _on_heartbeat(self, join: Join, peer: bytes) -> None:
        member = self.members.setdefault(join.client, JoinedClient(join))
        if join.progress != member.joined.progress:
            member.reply_times.note_progress(self.now_s)
        member.joined = join
        member.peer = peer
        member.heard_at_s = self.now_s

        if not join.is_busy:
            member.idle_at_s = self.now_s
            if member.reply_times.is_overdue:
                member.reply_times.forget_call()

        # An edge that waits for a working device has not stalled itself.
        if member.awaited and not self.has_stalled(join.client):
            self.progress += 1

    async def compute[T](self, task: Computation[T]) -> T:
        """Run a task in the training thread.

        Raises RoundFailed with its error. Cancelling the caller stops its local steps.
        """
        number = next(self._numbers)
        self.results[number] = None
        self.ports.out.append(replace(task, number=number))
        try:
            await wait_until(lambda: self.results[number])
        finally:
            if (result := self.results.pop(number)) is None:
                self.ports.out.append(CancelTask(number=number))

        if result and result.error:
            raise RoundFailed(result.error)
        return cast(T, result)

    # ------------------------------------------------------------ the caller

    async def call[T](
        self,
        name: str,
        compose: Callable[[], Parcel],
        expected: type[T],
        until_s: float = math.inf,
        retry_s: float = 0.0,
    ) -> tuple[T, Payload]:
        """Call a client, and return its reply.

        Raises RoundFailed with the client's error, or with SILENT at the deadline.

        `compose` makes each copy of the call, because a client that has restarted may need other
        tensors. `retry_s` replaces the backoff by a fixed interval.
        """
        if not await wait_until(lambda: self._can_call(name), until_s):
            raise RoundFailed(SILENT)
        member = self.members[name]
        body, payload = compose()
        timer = member.timer if payload.frames else RetransmissionTimer(RETRY_S)
        call_id = member.awaited = self._instance, next(self._numbers)
        timer.send(self.now_s)
        if payload.frames:
            member.reply_times.begin(call_id, self.now_s)

        try:
            while member.reply is None:
                sent_at_s = self.now_s
                if sent_at_s >= until_s:
                    raise RoundFailed(SILENT)
                call = Call(
                    job=self.job.name,
                    client=name,
                    id=call_id,
                    within_s=until_s - sent_at_s,
                    body=body,
                )
                self.down_bytes[name] += self.ports.down(member.peer, call, payload)
                timer.wait_s = retry_s or min(timer.wait_s, MAX_RETRY_S)
                await wait_until(
                    lambda: member.reply or member.idle_at_s >= timer.due_at_s, until_s
                )
                if member.idle_at_s >= timer.due_at_s:
                    timer.send_again(self.now_s)
                    body, payload = compose()
            reply, payload = member.reply
        finally:
            member.awaited = member.reply = None
            if self.has_stalled(name):
                member.reply_times.is_overdue = True
            else:
                member.reply_times.forget_call()

        timer.record_response(self.now_s, reply.dwell_s)
        member.transfer_s = max(0.0, self.now_s - sent_at_s - reply.dwell_s)
        if not isinstance(reply.body, expected):
            raise RoundFailed(
                reply.error[:MAX_REASON_CHARS]
                or f"expected {expected.__name__}, got {type(reply.body).__name__}"
            )
        return reply.body, payload

    async def gather(
        self,
        calls: Mapping[str, Awaitable[None]],
        errors: dict[str, str],
        is_enough: Callable[[set[str]], bool] = lambda _: False,
    ) -> None:
        """Run a coroutine for each client at once, and note their `errors`.

        Cancel the pending ones when `is_enough(pending)`.
        """
        pending = set(calls)

        async def run(name: str) -> None:
            try:
                await calls[name]
            except RoundFailed as exc:
                if str(exc) != SILENT:
                    errors[name] = str(exc)
            pending.remove(name)

        routines = list(map(run, calls))
        for routine in routines:
            self.spawn(routine)
        try:
            await wait_until(lambda: not pending or is_enough(pending))
        finally:
            self.cancel(*routines)

    def is_present(self, name: str) -> bool:
        """Whether a client has joined, and was heard lately."""
        return name in self.members and self.now_s - self.members[name].heard_at_s <= ABSENT_S

    def has_stalled(self, name: str) -> bool:
        """Whether a client with its own data takes too long. Others have only the deadline."""
        if not self.job.data.is_own or name not in self.members:
            return False
        cohort = (member.reply_times for member in self.members.values())
        return self.members[name].reply_times.has_stalled(self.now_s, cohort)

    def is_responsive(self, name: str) -> bool:
        """Whether a client is worth waiting for."""
        return self.is_present(name) and not self.has_stalled(name)

    def list_stalled(self, names: Iterable[str]) -> list[str]:
        """Those of the clients that have stalled although they are online."""
        return [name for name in names if self.is_present(name) and self.has_stalled(name)]

    def _can_call(self, name: str) -> bool:
        """A new call would cancel an overdue one, and then a slow client would never finish any."""
        return self.is_present(name) and not self.members[name].reply_times.is_overdue

    def reset_counters(self) -> None:
        """Begin to count bytes and refusals anew."""
        for counter in (self.up_bytes, self.down_bytes, self.refused):
            counter.clear()

    # ------------------------------------------------------------ the client

    async def send_heartbeats(self, num_examples: int) -> None:
        """Join the upstream node, and keep telling it whether this node is busy."""
        name = self.ports.name
        while True:
            heartbeat = Join(
                job=self.job.name,
                client=name,
                num_examples=num_examples,
                base=self.base_digest,
                is_busy=self.is_busy(name),
                progress=self.progress,
            )
            self.ports.up(heartbeat)
            await self.sleep(
                FIRST_HEARTBEAT_S if self.job.data.is_own and not self._seen else HEARTBEAT_S
            )

    def is_busy(self, name: str) -> bool:
        """Whether a call to this name is running here."""
        return self._serving.get(name) in self.waiting

    def _accept(self, call: Call, payload: Payload) -> None:
        name = call.client
        caller, number = call.id
        seen = self._seen.setdefault(name, deque(maxlen=MAX_REMEMBERED))
        if all(number > earlier for other, earlier in seen if other == caller):
            seen.append(call.id)
            self._replies.pop(name, None)
            if name in self._serving:
                self.cancel(self._serving[name])
            self._serving[name] = self._serve(
                call, Invocation(name, payload, self.now_s + call.within_s)
            )
            self.spawn(self._serving[name])
        elif (
            call.id == seen[-1] and name in self._replies and not self.ports.is_sending(self.now_s)
        ):
            self._send_reply(*self._replies[name])

    async def _serve(self, call: Call, invocation: Invocation) -> None:
        """Answer a call, but stop when its caller no longer waits."""
        routine = self._answer(call, invocation)
        self.spawn(routine)
        try:
            await wait_until(lambda: routine not in self.waiting, invocation.until_s)
        finally:
            self.cancel(routine)

    async def _answer(self, call: Call, invocation: Invocation) -> None:
        began_at_s = self.now_s
        error = ""
        try:
            if type(call.body) not in self.handlers:
                raise RoundFailed(
                    f"a client of this {self.job.architecture} job accepts no"
                    f" {type(call.body).__name__}"
                )
            body, payload = await self.handlers[type(call.body)](call.body, invocation)
        except DrlctlError as exc:
            body, payload = Parcel(None)
            error = str(exc)[:MAX_REASON_CHARS]

        reply = Reply(
            job=call.job,
            client=call.client,
            id=call.id,
            body=body,
            error=error,
            dwell_s=self.now_s - began_at_s,
        )
        self._replies[call.client] = reply, payload
        self._send_reply(reply, payload)

    def _send_reply(self, reply: Reply, payload: Payload) -> None:
        sent = self.ports.up(reply, payload, self.now_s)
        if isinstance(reply.body, Contribution) and reply.body.header:
            self.sent_round = reply.body.header.round if sent else -1
