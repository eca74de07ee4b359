"""Writes a device's ledger to the disk, in a thread, while its state machine changes it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from drlctl.runtime.core.device.ledger import Ledger, save_ledger
from drlctl.runtime.host.job_thread import JobThread

SAVE_PERIOD_S = 60.0
"""The longest time between two saves of a device's ledger. A crash loses later changes."""
SAVES_PER_PERIOD = 200
"""The least number of saves of the ledger in each period of the device's goals."""


class LedgerSaver:
    """Saves a ledger, which has the accounts for the device's goals, and its audit results.

    With an empty `path`, nothing is saved. `wake` is called when a save has ended.
    """

    def __init__(self, ledger: Ledger, path: str, wake: Callable[[], None]) -> None:
        self._ledger = ledger
        self._has_path = bool(path)
        self._write = partial(save_ledger, Path(path))
        self._thread = JobThread[dict[str, object], None]("ledger", self._write, wake)
        self._next_save_s = 0.0

    def save_if_due(self, at_s: float, goals_period_s: float) -> None:
        """Start a save if the ledger has news, or if the last save is old."""
        if at_s >= self._next_save_s or self._ledger.has_news:
            self._next_save_s = at_s + min(SAVE_PERIOD_S, goals_period_s / SAVES_PER_PERIOD)
            self._save(self._thread.submit)

    def close(self) -> None:
        """End the thread, and then save once more."""
        try:
            self._thread.close()
        finally:
            self._save(self._write)

    def _save(self, write: Callable[[dict[str, object]], None]) -> None:
        self._ledger.has_news = False
        if self._has_path and self._ledger.is_needed:
            write(msgspec.to_builtins(self._ledger))
