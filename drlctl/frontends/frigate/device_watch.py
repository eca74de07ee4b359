"""The thread that follows the device for a Frigate server.

It notices when the device is back, keeps the standby models at the device's release, and reports
the frames that were lost or computed here. So they appear in the device's status and metrics.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections import Counter
from collections.abc import Iterator

from drlctl.client.client import Client
from drlctl.frontends.frigate.standby import StandbyModels
from drlctl.runtime.errors import DrlctlError, NotAllowed, OtherVersion, UnknownModel
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.messages import Ack, FrigateReport
from drlctl.runtime.transport.session import Session, make_session_ids
from drlctl.runtime.transport.sockets import Context
from drlctl.site.local_nodes import find_device

log = logging.getLogger(__name__)

PERIOD_S = 1.0
"""Time between two checks. The device gets no message while all frames reach it and succeed."""
REPLY_S = 1.0
"""Longest wait for the device's reply."""
STOP_S = 3.0
"""Longest wait for the last report."""


class DeviceWatch:
    """The state of the device, and the counts that it does not know yet. Thread-safe.

    `address`: the device's; empty for the device of this host.
    """

    def __init__(self, address: str, client: Client, standby: StandbyModels) -> None:
        self.is_down = False
        self._address = address
        self._client = client
        self._standby = standby
        self._counts = Counter[str]()
        """The fields of the next report."""
        self._counting = threading.Lock()
        self._unconfirmed: FrigateReport | None = None
        """A report that is repeated under the same id until the device confirms it."""
        self._ids = make_session_ids()
        self._wake = threading.Event()
        self._is_stopping = False

    def mark_down(self, reason: str) -> None:
        """Let the device count as down until it replies again."""
        if not self.is_down:
            self.is_down = True
            log_state("the device is down", {"reason": reason}, "warning")
            self._wake.set()

    def count_lost(self) -> None:
        """Count a frame whose objects Frigate has not got."""
        with self._counting:
            self._counts["num_lost"] += 1

    def count_local(self) -> None:
        """Count a frame that this process has computed."""
        with self._counting:
            self._counts["num_local"] += 1

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Follow the device during the block. At its end, log the lost frames that it lacks."""
        thread = threading.Thread(target=self._run, name="frigate device", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._is_stopping = True
            self._wake.set()
            thread.join(STOP_S)

            report = self._unconfirmed
            if num_lost := self._counts["num_lost"] + (report.num_lost if report else 0):
                log_state("lost frames were not reported", {"frames": num_lost}, "warning")

    def _run(self) -> None:
        is_last = False
        while not is_last:
            self._wake.wait(PERIOD_S)
            self._wake.clear()
            is_last = self._is_stopping
            try:
                self._ask_device()
            except (DrlctlError, OSError) as exc:
                log.debug("the device is not reached: %s", exc)
            if not is_last:
                self._standby.follow()

    def _ask_device(self) -> None:
        """Report the counts, and see whether a device that was down is back. Raises DrlctlError."""
        if not (self.is_down or self._counts or self._unconfirmed):
            return

        with Context() as context, Session(context, self._address or find_device()) as session:
            session.status(REPLY_S)
            self._report(session)
        if not self.is_down:
            return

        # Otherwise the first frame would have to wait for its model's description.
        for name in self._standby.names.copy():
            with contextlib.suppress(UnknownModel):
                self._client.describe(name)
        if self._client.is_connected:
            self.is_down = False
            log_state("the device is back", {})

    def _report(self, session: Session) -> None:
        with self._counting:
            if self._unconfirmed is None and self._counts:
                self._unconfirmed = FrigateReport(request_id=next(self._ids), **self._counts)
                self._counts.clear()
        if self._unconfirmed is None:
            return

        try:
            session.ask(self._unconfirmed, Ack, REPLY_S)
        except (OtherVersion, NotAllowed) as exc:
            log_state(
                "the device does not count Frigate's frames",
                {"lost": self._unconfirmed.num_lost, "reason": str(exc)},
                "warning",
            )
        self._unconfirmed = None
