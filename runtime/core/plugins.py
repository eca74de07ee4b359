"""The two interfaces by which features plug into a node.

The core imports no feature; runtime/node/build.py passes them in. A feature overrides the methods
that it needs, and may be both an extension and a hook. Like the core, it does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import msgspec

from drlctl.runtime.core.clients import KnownClient
from drlctl.runtime.core.events import Event, Inspect, Instruction
from drlctl.runtime.core.request import Attempt, Request, Response
from drlctl.runtime.messages import Decision, Outcome, StatusReport


class EpisodeBegan(msgspec.Struct, frozen=True):
    """A client has started an episode."""

    client: int
    is_reset: bool
    """Whether no other client is present, so that shared state starts anew too."""


class Faulted(msgspec.Struct, frozen=True):
    """This event has raised an exception, so the state of whoever handled it may be wrong."""

    event: Event


class RestChanged(msgspec.Struct, frozen=True):
    """A device has changed the time between its heartbeats (runtime/core/peers/heartbeat.py)."""

    rest_s: float
    at_s: float


Notice = Event | EpisodeBegan | Faulted | RestChanged


class Extension:
    """A feature with messages, timers or status of its own, such as training.

    runtime/core/permissions.py says who may send which messages.
    """

    handles: Collection[type] = ()
    """The classes of the notices and of the received messages that `handle` gets.

    Tick stands for one Tick every second or two.
    """
    next_tick_at_s = math.inf
    """From this time on, `handle` gets every Tick."""

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Process an event, and return the instructions that follow from it."""
        return ()

    def describe(self, status: StatusReport, at_s: float) -> StatusReport:
        """Add the feature's part to the node's status."""
        return status


class RequestHook[AnyRequest: Request]:
    """A feature that follows each request, such as a cache.

    It may answer a request before that is computed, and it sees how the request ends.
    """

    def prepare(self, request: AnyRequest, inspection: Inspect) -> Inspect:
        """See a new request. To have its input inspected first, return a changed `inspection`."""
        return inspection

    def answer(
        self, request: AnyRequest, decision: Decision | None, at_s: float
    ) -> Response | None:
        """A response that makes computing unnecessary.

        A device asks before the decision, with None, and again after it.
        """
        return None

    def on_end(self, request: AnyRequest, computed: Attempt | None, at_s: float) -> None:
        """See a request that has ended, and the attempt that `computed` its response, if any."""

    def on_outcome(self, caller: KnownClient, outcome: Outcome, request: AnyRequest | None) -> None:
        """On a device, see the outcome that a client gets.

        The request is None if it was refused on arrival.
        """


def select_hooks(hooks: Iterable[RequestHook[Any]], method: str) -> list[RequestHook[Any]]:
    """The hooks that override a method, so that a request makes no empty calls."""
    return [
        hook for hook in hooks if getattr(type(hook), method) is not getattr(RequestHook, method)
    ]


class Hooks:
    """A node's request hooks, by the method that they override."""

    def __init__(self, hooks: Sequence[RequestHook[Any]] = ()) -> None:
        self.preparing = select_hooks(hooks, "prepare")
        self.answering = select_hooks(hooks, "answer")
        self.ending = select_hooks(hooks, "on_end")
        self.reporting = select_hooks(hooks, "on_outcome")
