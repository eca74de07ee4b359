"""The recent crashes of a node's worker process, which decide how it is tested and who is blamed.

An input is poison if it ends two processes, and the next process passes its self-test. Unreliable
hardware can produce the same pattern by chance. So a machine blames no input for a while after it
has failed a self-test, or has crashed with a job that worked when it was retried.
"""

from __future__ import annotations

import math
from collections import deque

MEMORY_S = 600.0
"""How long a crash counts."""
NUM_REPORTED = 3
"""The number of unexplained crashes from which the node's status has a warning."""
TEST_SHARE = 0.1
"""The most time that a healthy node spends on long self-tests, however much poison it gets."""


class CrashHistory:
    """The evidence about one machine. Hangs and kills count as crashes."""

    def __init__(self) -> None:
        self._crashes_at_s = deque([-math.inf, -math.inf], maxlen=2)
        self._unexplained_at_s = deque([-math.inf] * NUM_REPORTED, maxlen=NUM_REPORTED)
        self._doubted_at_s = -math.inf
        self._next_long_test_at_s = -math.inf

    def record_crash(self, at_s: float) -> None:
        """A process has ended, for any reason."""
        self._crashes_at_s.append(at_s)

    def record_unexplained(self, at_s: float) -> None:
        """A job has crashed a process, and has worked in the next one."""
        self._unexplained_at_s.append(at_s)
        self._doubted_at_s = at_s

    def record_failed_test(self, at_s: float) -> None:
        """A self-test has failed. That explains the crashes so far."""
        self._unexplained_at_s.extend([-math.inf] * NUM_REPORTED)
        self._doubted_at_s = at_s
        self._next_long_test_at_s = at_s

    def record_long_test(self, began_at_s: float, ended_at_s: float) -> None:
        """A long self-test has passed."""
        self._next_long_test_at_s = began_at_s + (ended_at_s - began_at_s) / TEST_SHARE

    def needs_long_test(self, at_s: float) -> bool:
        """Whether one run of each model is too little. After a single crash, requests go first."""
        is_repeated = at_s < self._crashes_at_s[0] + MEMORY_S
        return is_repeated and at_s >= self._next_long_test_at_s

    def may_blame_inputs(self, at_s: float) -> bool:
        """Whether nothing has lately cast doubt on the machine."""
        return at_s >= self._doubted_at_s + MEMORY_S

    def describe_unexplained(self, at_s: float) -> str:
        """A warning, as the rest of a sentence that begins with the node's name; empty if none."""
        if at_s >= self._unexplained_at_s[0] + MEMORY_S:
            return ""
        return (
            f"has had {NUM_REPORTED} or more worker crashes in {MEMORY_S / 60:g} minutes with"
            " requests that worked when retried; check its log, memory and drivers"
        )
