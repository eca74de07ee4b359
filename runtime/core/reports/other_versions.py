"""The processes that a node or controller does not understand, because of their drlctl version."""

from __future__ import annotations

from drlctl.runtime.core.events import Note
from drlctl.runtime.errors import OtherVersion
from drlctl.runtime.messages import IDLE_PERIOD_S

# The tuning constants are judgements, and do not come from measurements.
KEEP_S = 1.25 * IDLE_PERIOD_S
"""A process is listed for this long after its last unreadable message.

Idle devices send one in each period, and the extra quarter keeps them from coming and going.
"""
MAX_LISTED = 16
"""The most processes in a status. The one that was heard longest ago gives way.

A few show what must be upgraded, and a whole fleet would swamp the status.
"""
MAX_NOTED = 1000
"""The most processes that are logged, so that others cannot fill the disk.

Later ones are not logged at all, but a thousand lines are enough to show what must be upgraded.
"""


class OtherVersions:
    """Keeps a status sentence about each process of another version, and logs it once.

    Other threads may call `list_sentences`.
    """

    def __init__(self, own: str) -> None:
        """`own`: the name of this process in the sentences."""
        self._own = own
        self._latest: dict[str, tuple[str, float]] = {}
        self._noted: set[tuple[str, bool]] = set()

    def add(self, sender: str, name: str, error: OtherVersion, at_s: float) -> list[Note]:
        """A message was not understood. `name`: of its sender, in the sentence."""
        sentence = error.format_message(name, self._own)
        self._latest.pop(sender, None)
        self._latest[sender] = (sentence, at_s)
        if len(self._latest) > MAX_LISTED:
            del self._latest[next(iter(self._latest))]
        if (name, error.is_older) in self._noted or len(self._noted) >= MAX_NOTED:
            return []

        self._noted.add((name, error.is_older))
        details = {"reason": sentence}
        return [Note(text="another version of drlctl is refused", details=details, level="warning")]

    def forget(self, sender: str) -> None:
        """The sender has gone, or was upgraded."""
        self._latest.pop(sender, None)

    def list_sentences(self, at_s: float) -> tuple[str, ...]:
        """One sentence for each recently heard process, which says which side must be upgraded."""
        return tuple(
            sentence
            for sentence, heard_at_s in self._latest.copy().values()
            if at_s - heard_at_s <= KEEP_S
        )
