"""Accepts the connections of a listening socket.

uvloop's own server accepts only one in each iteration of the event loop. The iterations of a busy
device are long, so new clients would time out in the kernel's queue, and reconnect behind it.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable

log = logging.getLogger(__name__)

MAX_ACCEPTS = 64
"""The most connections in one iteration, so that a flood of them holds the loop only briefly."""
RETRY_S = 0.1
"""The pause after a lack of file descriptors or memory, during which clients wait in the kernel."""


class Listener:
    """Gives each connection of `listening` a protocol from `connect`, until it is closed.

    Create it before the loop runs, or in its thread.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        listening: socket.socket,
        connect: Callable[[], asyncio.BaseProtocol],
    ) -> None:
        self._loop = loop
        self._socket = listening
        self._connect = connect
        self._opening: set[asyncio.Task[object]] = set()
        """The loop refers to its tasks only weakly."""
        self._retry: asyncio.TimerHandle | None = None
        self._is_failing = False
        """True from a failure until the next success, so that it is logged only once."""
        listening.settimeout(0)  # non-blocking
        self._watch()

    def close(self) -> None:
        """Refuse further connections."""
        if self._retry is not None:
            self._retry.cancel()
        self._loop.remove_reader(self._socket)
        self._socket.close()

    def _watch(self) -> None:
        self._loop.add_reader(self._socket, self._accept)

    def _accept(self) -> None:
        for _ in range(MAX_ACCEPTS):
            try:
                accepted, _address = self._socket.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError as exc:
                self._pause(exc)
                return

            self._is_failing = False
            opening = self._loop.connect_accepted_socket(self._connect, accepted)
            task = asyncio.Task(opening, loop=self._loop, eager_start=True)
            self._opening.add(task)
            task.add_done_callback(self._opening.discard)

    def _pause(self, error: OSError) -> None:
        """The socket stays readable, so the loop would spin."""
        if not self._is_failing:
            log.warning("cannot accept HTTP connections: %s", error)
        self._is_failing = True
        self._loop.remove_reader(self._socket)
        self._retry = self._loop.call_later(RETRY_S, self._watch)
