"""Writes the log in a thread, so that a paused terminal or a full pipe holds up no camera."""

from __future__ import annotations

import logging
import queue
from collections.abc import Iterator
from contextlib import contextmanager
from logging.handlers import QueueListener

MAX_UNWRITTEN = 1000
"""Further records are dropped. The states stay on the pages, and in `drlctl status`."""


class _Enqueuer(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.records: queue.Queue[logging.LogRecord] = queue.Queue()

    def emit(self, record: logging.LogRecord) -> None:
        if self.records.qsize() < MAX_UNWRITTEN:
            self.records.put(record)


@contextmanager
def log_in_thread() -> Iterator[None]:
    """Call the log's handlers in a thread during the block. Its end waits for them."""
    root = logging.getLogger()
    handlers = root.handlers
    enqueuer = _Enqueuer()
    listener = QueueListener(enqueuer.records, *handlers)
    listener.start()
    root.handlers = [enqueuer]
    try:
        yield
    finally:
        root.handlers = handlers
        listener.stop()
