"""The thread that passes results to one receiver, so that no camera waits for it."""

from __future__ import annotations

import math
import ssl
import threading
import time
from contextlib import closing

from drlctl.frontends.cameras.backlog import Backlog
from drlctl.frontends.cameras.receivers.base import Receiver
from drlctl.frontends.cameras.reports import PartState, ReceiverReport, StateKeeper
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.host.passwords import hide_passwords
from drlctl.runtime.media.video import FIRST_PAUSE_S, LONGEST_PAUSE_S

IDLE_S = 0.5
"""Time between two calls of a receiver while there are no results."""
SLOW_S = 15.0
"""A receiver is slow for this long after it has lost a result, and if one call takes this long."""
REMINDER_S = 60.0
"""Shortest time between two log lines about the dropped results of a receiver."""


class Delivery:
    """Sends the results in `backlog`, and tries again until they arrive or are dropped."""

    def __init__(self, name: str, place: str, receiver: Receiver) -> None:
        self.backlog = Backlog()
        self._name = name
        self._place = place
        self._receiver = receiver
        self._thread = threading.Thread(target=self._run, name=f"receiver {name}", daemon=True)
        self._stopping = threading.Event()
        self._error: str | None = None
        """The failure of the last attempt; empty if it has worked, and None before the first."""
        self._calling_since_s = math.inf
        self._num_dropped_while_down = 0
        """The count of all dropped results when the last outage has ended."""

        self._state = StateKeeper("receiver", name)
        self._num_noticed = self._num_logged = 0
        self._slow_until_s = self._remind_at_s = 0.0

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Let the thread end once all is sent, or at its next failure."""
        self._stopping.set()
        self.backlog.close()

    def join(self, limit_s: float) -> None:
        """Wait for the thread, which a blocked receiver may hold for ever."""
        self._thread.join(limit_s)

    def _run(self) -> None:
        pause_s = 0.0
        with closing(self._receiver):
            while self.backlog.num_unsent or not self._stopping.is_set():
                error = self._send_next()
                if self._error and not error:
                    self._num_dropped_while_down = self.backlog.num_dropped
                self._error = error

                pause_s = min(max(2 * pause_s, FIRST_PAUSE_S), LONGEST_PAUSE_S) if error else 0.0
                if error and self._stopping.wait(pause_s):
                    return

    def _send_next(self) -> str | None:
        """Send the oldest results, and return the new `_error`."""
        lines = self.backlog.take(self._receiver.batch_size, IDLE_S)
        self._calling_since_s = time.monotonic()
        try:
            is_reached = self._receiver.send(lines)
        except Exception as exc:  # noqa: BLE001  # it becomes the receiver's state
            self.backlog.give_back(lines)
            return _describe_failure(exc)
        finally:
            self._calling_since_s = math.inf

        self.backlog.confirm(lines)
        return "" if is_reached else self._error

    def check(self) -> ReceiverReport:
        """Judge the receiver, and log what has changed. Only one thread may call it."""
        state, reason = self._judge()
        self._state.update(state, reason)

        num_dropped = self.backlog.num_dropped
        if num_dropped > self._num_logged and time.monotonic() >= self._remind_at_s:
            counts = {"dropped": num_dropped - self._num_logged, "since_start": num_dropped}
            log_state(f"receiver {self._name} has lost results", counts, "warning")
            self._num_logged = num_dropped
            self._remind_at_s = time.monotonic() + REMINDER_S

        return ReceiverReport(
            name=self._name,
            place=self._place,
            state=state,
            since=self._state.since,
            reason=reason,
            sent=self.backlog.num_sent,
            dropped=num_dropped,
        )

    def _judge(self) -> tuple[PartState, str]:
        if error := self._error:
            return "down", f"{self._place}: {error}"

        now_s = time.monotonic()
        num_dropped = self.backlog.num_dropped
        if num_dropped > max(self._num_noticed, self._num_dropped_while_down):
            self._num_noticed = num_dropped
            self._slow_until_s = now_s + SLOW_S
        if now_s < self._slow_until_s or now_s > self._calling_since_s + SLOW_S:
            return "slow", f"{self._place} takes results more slowly than they come"
        return ("starting" if self._error is None else "ok"), ""


def _describe_failure(error: Exception) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"its certificate is refused ({error.verify_message}); SSL_CERT_FILE can name the PEM"
            " file of your own authority"
        )
    if isinstance(error, OSError):
        return error.strerror or str(error)
    return hide_passwords(f"{type(error).__name__}: {error}")
