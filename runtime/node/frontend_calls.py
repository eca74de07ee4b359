"""Turns the calls of a node's HTTP server into events, and their outcomes into results."""

from __future__ import annotations

import asyncio
import itertools
import secrets
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from drlctl.runtime.core import events
from drlctl.runtime.core.events import Event
from drlctl.runtime.errors import InvalidImage, PeerLost, SystemFailure
from drlctl.runtime.media.images import Frame
from drlctl.runtime.messages import Cancel, Confirmation, Outcome, Submit
from drlctl.runtime.node.build import Machine
from drlctl.runtime.node.workers.supervisor import WorkerSupervisor
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload

CROWDED_LAG_S = 5e-4
"""An HTTP request that has waited this long for the event loop probably has others behind it.

Any other starts its job at once, which saves an iteration of the loop.
"""


class _AwaitedReply(NamedTuple):
    """A call of `FrontendCalls.submit` in progress."""

    take: Callable[[Outcome, Payload], Any]
    result: asyncio.Future[Any]


class FrontendCalls:
    """The frontend's calls in progress. Only tasks of the node's event loop may use it.

    `step` passes an event to the state machine, and performs the instructions that follow.
    """

    def __init__(
        self, machine: Machine, workers: WorkerSupervisor, step: Callable[[Event], None]
    ) -> None:
        self._machine = machine
        self._workers = workers
        self._step = step
        self.peer = secrets.token_bytes(16)
        """The frontend's id among the peers.

        Peers on a socket may choose their own ids, but cannot guess this one.
        """
        self._request_ids = itertools.count()
        self._replies: dict[int, _AwaitedReply] = {}
        """The frontend's requests in progress, by id."""
        self._trials: dict[int, asyncio.Future[events.Inspected]] = {}
        """The calls of `try_image` in progress.

        Their ids are negative, unlike those of requests.
        """
        self._is_closed = False

    @property
    def has_requests(self) -> bool:
        """Whether a call of `submit` is in progress."""
        return bool(self._replies)

    # ------------------------------------------------------------ called by the frontend

    async def submit[T](
        self,
        submit: Submit,
        payload: Payload,
        take: Callable[[Outcome, Payload], T],
        *,
        began_at_s: float,
        lag_s: float,
    ) -> T:
        """Hand a request to the state machine, from a task of the node's event loop.

        Cancelling the task cancels the request.

        Args:
            submit: The request. It gets a new id.
            payload: Its input.
            take: Gets the outcome and the outputs at once, and must be quick. The task resumes
                only after all other ready tasks, which on a saturated loop doubles the latency.
            began_at_s: The time from which its deadline counts.
            lag_s: How long it has waited for the event loop since then.

        Returns:
            The result of `take`, whose errors it raises too.

        Raises:
            PeerLost: The node has ended first.
        """
        if self._is_closed:
            raise PeerLost("the device has stopped")
        request_id = next(self._request_ids)
        reply: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._replies[request_id] = _AwaitedReply(take, reply)
        try:
            waited_s = time.perf_counter() - began_at_s
            self._pass_on(replace(submit, request_id=request_id, waited_s=waited_s), payload, lag_s)
            return await reply
        finally:
            del self._replies[request_id]
            if reply.cancelled():
                self._pass_on(Cancel(request_id=request_id), NO_PAYLOAD)

    def shed(self, submit: Submit, lag_s: float) -> None:
        """Tell the state machine of a request that the frontend has shed. It gets a new id."""
        numbered = replace(submit, request_id=next(self._request_ids))
        at_s = time.perf_counter()
        self._step(events.Shed(peer=self.peer, submit=numbered, lag_s=lag_s, at_s=at_s))

    def confirm(self, confirmation: Confirmation) -> None:
        """Tell the state machine that a client of the frontend has received its response."""
        self._pass_on(confirmation, NO_PAYLOAD)

    def make_room(self) -> bool:
        """End a request of the frontend that has waited too long. Returns whether there was one."""
        requests = self._machine.node.pipeline.requests
        num_before = len(requests)
        self._step(events.FrontendFull(peer=self.peer, at_s=time.perf_counter()))
        return len(requests) < num_before

    async def try_image(self, file: Payload, framing: tuple[int, Frame] | None) -> None:
        """Let the worker process read an image's header, or with `framing` decode it.

        Raises InvalidImage if that fails or crashes it, and SystemFailure if it cannot tell.
        """
        number = -1 - next(self._request_ids)
        self._trials[number] = trial = asyncio.get_running_loop().create_future()
        side = 1 if framing else 0  # asking for a thumbnail makes the worker decode the image
        self._workers.submit(
            events.Inspect(request_id=number, payload=file, framing=framing, thumbnail_side=side)
        )
        try:
            inspected = await trial
            if inspected.error:
                raise InvalidImage(inspected.error)
            if inspected.is_skipped:
                raise SystemFailure("the device cannot check the image; see `drlctl status`")
        finally:
            del self._trials[number]
            self._workers.withdraw(number)

    # ------------------------------------------------------------ called by the node

    def reply(self, outcome: Outcome, outputs: Payload) -> None:
        """End the call of `submit` that waits for this outcome."""
        reply = self._replies.get(outcome.request_id)
        if reply is None or reply.result.done():
            return
        try:
            reply.result.set_result(reply.take(outcome, outputs))
        except Exception as exc:  # noqa: BLE001  # `submit` raises it
            reply.result.set_exception(exc)

    def end_trial(self, inspected: events.Inspected) -> None:
        """End the call of `try_image` that waits for this result of the worker process."""
        trial = self._trials.get(inspected.request_id)
        if trial is not None and not trial.done():
            trial.set_result(inspected)

    def close(self) -> None:
        """Raise PeerLost in the calls of `submit` and `try_image` that still wait."""
        self._is_closed = True
        results = [reply.result for reply in self._replies.values()]
        for reply in [*results, *self._trials.values()]:
            if not reply.done():
                reply.set_exception(PeerLost("the device has stopped"))

    def _pass_on(
        self, message: Submit | Cancel | Confirmation, payload: Payload, lag_s: float | None = None
    ) -> None:
        event = events.Received(
            source="down",
            peer=self.peer,
            message=message,
            payload=payload,
            num_bytes=0,
            at_s=time.perf_counter(),
            lag_s=lag_s,
            may_wait=lag_s is not None and lag_s > CROWDED_LAG_S,
        )
        self._step(event)
