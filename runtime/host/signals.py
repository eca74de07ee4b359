"""Stopping on SIGTERM and SIGINT.

No signal raises an exception in a process that is already closing. That could leave a socket open,
for which ZeroMQ would wait for ever. Such a signal limits the time for closing instead.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import NoReturn

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
CLOSING_S = 3.0
"""Time that a closing process has left after a further signal. One more signal ends it at once."""


class Terminated(BaseException):
    """SIGTERM arrived.

    It unwinds the stack like KeyboardInterrupt, so that `with` blocks clean up.
    """


@contextmanager
def raise_on_signal() -> Iterator[None]:
    """Let the first signal during the block raise KeyboardInterrupt or Terminated.

    Only the main thread may enter it.

    Until then, a signal that the process ignores stays ignored, as SIGINT in a shell's background
    job.
    """

    def raise_once(number: int, _frame: FrameType | None) -> NoReturn:
        _set_handler(_limit_closing)
        raise KeyboardInterrupt if number == signal.SIGINT else Terminated

    previous = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    for number, handler in previous.items():
        signal.signal(number, handler if handler is signal.SIG_IGN else raise_once)
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def stop_on_signals(stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` for each signal during the block, after which the process is closing.

    Only the main thread may enter it.

    `stop` may interrupt that thread anywhere, also in `stop` itself, so it must take no lock.
    """
    _set_handler(lambda *_: stop())
    try:
        yield
    finally:
        _set_handler(_limit_closing)


def _limit_closing(number: int, _frame: FrameType | None) -> None:
    def end(*_: object) -> None:
        os._exit(128 + number)

    _set_handler(end)
    if hasattr(signal, "setitimer"):  # Windows has none
        signal.signal(signal.SIGALRM, end)
        signal.setitimer(signal.ITIMER_REAL, CLOSING_S)


def _set_handler(handler: Callable[[int, FrameType | None], None]) -> None:
    for number in STOP_SIGNALS:
        signal.signal(number, handler)
