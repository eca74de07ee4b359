"""The results that wait for one receiver."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

MAX_WAITING = 100
"""The most results of one camera that wait.

At 10 frames a second, that outlasts a broker's restart, and a slow receiver is 10 s behind at most.
"""


class ResultLine(NamedTuple):
    """The result of one frame."""

    camera: str
    text: bytes
    """A JSON object on one line, without a line break."""
    is_live: bool


class Backlog:
    """A bounded queue for each camera, so that a fast one cannot crowd out the others.

    A full queue drops a live camera's oldest result, and lets a recording wait. Thread-safe.
    """

    def __init__(self) -> None:
        self.num_sent = 0
        self.num_dropped = 0
        self._queues: dict[str, deque[ResultLine]] = {}
        """By camera, in the order of their turns. None is empty."""
        self._num_taken = 0
        self._is_closed = False
        self._changed = threading.Condition()

    @property
    def num_unsent(self) -> int:
        """The results that wait, or are being sent."""
        with self._changed:
            return self._num_taken + sum(map(len, self._queues.values()))

    def put(self, line: ResultLine) -> None:
        """Add a result. That of a recording waits for room, until the backlog is closed."""
        with self._changed:
            if not line.is_live:
                self._changed.wait_for(lambda: self._is_closed or self._has_room(line.camera))
            self._queues.setdefault(line.camera, deque()).append(line)
            self._trim(line)
            self._changed.notify_all()

    def take(self, count: int, wait_s: float) -> list[ResultLine]:
        """Up to `count` results, of the cameras in turn. Pass them to `confirm` or `give_back`."""
        lines: list[ResultLine] = []
        with self._changed:
            self._changed.wait_for(lambda: self._queues or self._is_closed, wait_s)
            while self._queues and len(lines) < count:
                camera = next(iter(self._queues))
                queue = self._queues.pop(camera)
                lines.append(queue.popleft())
                if queue:
                    self._queues[camera] = queue

            self._num_taken += len(lines)
            self._changed.notify_all()
        return lines

    def confirm(self, lines: Sequence[ResultLine]) -> None:
        """The receiver has these results."""
        with self._changed:
            self._num_taken -= len(lines)
            self.num_sent += len(lines)

    def give_back(self, lines: Sequence[ResultLine]) -> None:
        """These results could not be sent. Each is the oldest of its camera again."""
        with self._changed:
            self._num_taken -= len(lines)
            for line in reversed(lines):
                self._queues.setdefault(line.camera, deque()).appendleft(line)
                self._trim(line)

    def close(self) -> None:
        """Let no thread wait any longer."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def drop_all(self) -> None:
        """Give up on all unsent results, at the end of the process."""
        with self._changed:
            self.num_dropped += self.num_unsent
            self._queues.clear()
            self._num_taken = 0

    def _has_room(self, camera: str) -> bool:
        return len(self._queues.get(camera, ())) < MAX_WAITING

    def _trim(self, added: ResultLine) -> None:
        queue = self._queues[added.camera]
        if added.is_live and len(queue) > MAX_WAITING:
            queue.popleft()
            self.num_dropped += 1
