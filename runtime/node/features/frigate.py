"""A device's count of the frames that `drlctl frigate` has lost, or computed in its place."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence

from drlctl.runtime.core.events import Instruction, Received, Send
from drlctl.runtime.core.plugins import Extension, Notice
from drlctl.runtime.messages import Ack, FrigateReport

MAX_REMEMBERED = 64
"""Reports whose ids are kept. A sender repeats only its last one, and few send at once."""


class FrigateCounts(Extension):
    """Adds each report once to the node's counters, from which its health and metrics follow."""

    handles = (FrigateReport,)

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._counted: deque[int] = deque(maxlen=MAX_REMEMBERED)

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Count a report unless it is a copy, and confirm it."""
        match event:
            case Received(source="down", message=FrigateReport() as report):
                if report.request_id not in self._counted:
                    self._counted.append(report.request_id)
                    self._counters["frigate_lost"] += report.num_lost
                    self._counters["frigate_local"] += report.num_local
                ack = Ack(request_id=report.request_id)
                return [Send(target="down", peer=event.peer, message=ack)]
        return ()
