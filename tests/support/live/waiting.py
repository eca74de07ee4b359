"""Functions that wait for live nodes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from drlctl.runtime.transport.session import Session

POLL_S = 0.01


def wait_until(condition: Callable[[], bool], what: str, timeout_s: float = 30.0) -> None:
    """Wait until a condition is true, or fail after a time limit."""
    until_s, gate = time.perf_counter() + timeout_s, threading.Event()
    while not condition():
        assert time.perf_counter() < until_s, f"{what} did not happen within {timeout_s} s"
        gate.wait(POLL_S)


def wait_for_all_tiers(device: Session) -> None:
    """Wait until the device has reports from edge and cloud."""
    wait_until(lambda: len(device.status().telemetry) == 3, "all three tiers to know each other")
