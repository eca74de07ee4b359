"""The thread of a machine that follows its membership while its node runs."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from drlctl.runtime.errors import DrlctlError, NotAllowed
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.messages import Membership, MembershipQuery
from drlctl.runtime.transport.sockets import Context, Poller, Waker
from drlctl.site.calls import CallAnswerer
from drlctl.site.local_nodes import format_node_address
from drlctl.site.machine import Machine, exchange, save_machine

AGAIN_S = 2.0
"""Time between two attempts to save a membership, for example on a full disk."""


class Follower:
    """Saves each new membership in the machine's folder.  Call `close` at the end.

    `accept` sees it first, and refuses it by raising a DrlctlError.  `on_saved` follows when it is on the disk.
    The same connection brings calls from the controller's host.
    """

    def __init__(
        self,
        folder: Path,
        machine: Machine,
        query: MembershipQuery,
        accept: Callable[[Machine], object],
        on_saved: Callable[[Machine], None],
    ) -> None:
        self._folder = folder
        self._machine = machine
        self._query = query
        self._accept = accept
        self._on_saved = on_saved
        self._unsaved: Membership | None = None
        self._error = ""
        self._is_closing = False
        with contextlib.ExitStack() as stack:
            context = stack.enter_context(Context(str(folder / "keys")))
            self._waker = stack.enter_context(contextlib.closing(Waker()))
            self._dealer = stack.enter_context(
                contextlib.closing(context.dealer(machine.controller, is_watched=True, has_heartbeats=True, counts_attempts=True))
            )
            self._calls = CallAnswerer(format_node_address(folder, machine), machine.options.allowed_policies or (), self._waker.wake)
            stack.callback(self._calls.close)
            self._resources = stack.pop_all()
        self._thread = threading.Thread(target=self._run, name="membership", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop following."""
        self._is_closing = True
        self._waker.wake()
        self._thread.join()

    def _run(self) -> None:
        poller = Poller([self._waker, *self._dealer.endpoints])
        with self._resources:
            while not self._is_closing:
                poller.wait(AGAIN_S)
                self._waker.clear()
                while self._calls.answers:
                    self._dealer.send(self._calls.answers.popleft())
                self._dealer.look(math.inf, time.perf_counter())
                try:
                    self._step()
                except NotAllowed as exc:
                    self._tell("the controller refuses this machine", str(exc))
                except (DrlctlError, OSError) as exc:
                    self._tell("this machine keeps its peers", str(exc))

    def _step(self) -> None:
        self._unsaved = exchange(self._dealer, self._query, self._calls.take) or self._unsaved
        if self._unsaved is None:
            return
        machine = replace(self._machine, membership=self._unsaved)
        self._accept(machine)
        save_machine(self._folder, machine)
        self._unsaved = None
        self._error = ""
        self._on_saved(machine)

    def _tell(self, text: str, reason: str) -> None:
        if reason != self._error:
            self._error = reason
            log_state(text, {"reason": reason}, "error")
