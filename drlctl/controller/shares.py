"""A limit on the controller's time that one key may take while messages wait.

ZeroMQ reads all connections in turn. So a key with a thousand connections could delay each message
of the others by a thousand of its own.
"""

from __future__ import annotations

from collections import defaultdict

from drlctl.runtime.host.logs import log_state

PERIOD_S = 1.0
MAX_SPENT_S = 0.5
"""Most time that one key's messages may take in a period.

Its further messages are dropped unread.
"""


class TimeShares:
    """The time that the messages of each key have taken in this period."""

    def __init__(self) -> None:
        self._spent_s = defaultdict[str, float](float)
        self._ends_at_s = 0.0
        self._logged: set[str] = set()

    def spend(self, name: str, duration_s: float) -> None:
        """A message of the key with this name was handled."""
        self._spent_s[name] += duration_s

    def clear(self) -> None:
        """Reset the spent times. Call it when no message waits, because then nobody was held up."""
        self._spent_s.clear()

    def is_used_up(self, name: str, at_s: float) -> bool:
        """Whether the key must wait for the next period. The first time goes into the log."""
        if at_s >= self._ends_at_s:
            self._ends_at_s = at_s + PERIOD_S
            self._spent_s.clear()
        if self._spent_s[name] <= MAX_SPENT_S:
            return False
        if name not in self._logged:
            self._logged.add(name)
            log_state(
                "a key takes half of the controller's time, so further messages of it are dropped",
                {"key": name},
                "warning",
            )
        return True
