"""Notifications for systemd: the process is ready, still works, or stops.

The protocol is that of sd_notify(3).
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import threading
from collections.abc import Iterator
from typing import Protocol

log = logging.getLogger(__name__)

STARTING_PERIOD_S = 0.05
"""Time between two checks until the process is ready."""
LONGEST_PERIOD_S = 1.0

_STARTED = threading.Event()


class Supervised(Protocol):
    """A process that systemd watches. Each method must be quick and thread-safe."""

    def live(self) -> bool:
        """Whether the main loop runs, or the process still starts."""

    def ready(self) -> bool:
        """Whether the process accepts work."""


def is_supervised() -> bool:
    """Whether systemd waits for notifications."""
    return bool(os.environ.get("NOTIFY_SOCKET"))


def counts_as_started() -> bool:
    """Whether systemd has heard that this process is ready.

    If the process ends before, `systemctl start` fails.
    """
    return _STARTED.is_set()


@contextlib.contextmanager
def notify_systemd(health: Supervised) -> Iterator[None]:
    """Tell systemd when the process is ready, and reset its watchdog while the main loop runs.

    Does nothing without systemd.
    """
    if not is_supervised():
        yield
        return
    notifier = _Notifier(os.environ["NOTIFY_SOCKET"])
    ended = threading.Event()
    period_s = _read_watchdog_period_s()
    _STARTED.clear()

    def watch() -> None:
        while not (health.ready() and notifier.send("READY=1")):
            if ended.wait(STARTING_PERIOD_S):
                return
        _STARTED.set()
        while not ended.wait(period_s):
            if health.live():
                notifier.send("WATCHDOG=1")

    thread = threading.Thread(target=watch, name="systemd", daemon=True)
    with contextlib.closing(notifier):
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
            if counts_as_started():
                notifier.send("STOPPING=1")


def _read_watchdog_period_s() -> float | None:
    """Time between two resets of the watchdog; None if this process has none."""
    timeout_us = os.environ.get("WATCHDOG_USEC", "")
    pid = str(os.getpid())
    if (
        not timeout_us.isdecimal()
        or not int(timeout_us)
        or os.environ.get("WATCHDOG_PID", pid) != pid
    ):
        return None
    return min(LONGEST_PERIOD_S, int(timeout_us) / 1e6 / 2)


class _Notifier:
    """A socket to systemd.

    It stays open, so that a process that has run out of files can still use it.
    """

    def __init__(self, address: str) -> None:
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._works = True

    def send(self, state: str) -> bool:
        """Send without waiting, and tell whether that worked.

        Only the first of several failures in a row is logged.
        """
        try:
            self._socket.sendto(state.encode(), socket.MSG_DONTWAIT, self._address)
        except OSError as exc:
            if self._works:
                log.warning("cannot notify systemd at NOTIFY_SOCKET=%r: %s", self._address, exc)
            self._works = False
        else:
            self._works = True
        return self._works

    def close(self) -> None:
        self._socket.close()
