"""The line on stderr that shows what a command is waiting for.

Waits nest, and the innermost one that has a step is shown. A thread shows it when the command is
silent, so the work need not report anything. On a terminal, the line is drawn in place, and any
other output erases it first. Elsewhere, it is an ordinary line from time to time.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, TextIO

from drlctl.runtime.host.safe_text import make_printable

LOOK_S = 0.25
"""Time between two looks of the thread."""
SILENT_S = 1.5
"""Silence after which a wait is shown. With LOOK_S, that is within two seconds."""
REFRESH_PERIOD_S = 0.2
"""On a terminal, the least time between two drawings."""
PLAIN_PARTS = 4
"""Without a terminal, a line is printed for each of this many parts of the work."""
PLAIN_PERIOD_S = 10.0
"""Without a terminal, the silence after which a wait is shown again."""
PACE_WINDOW_S = 300.0
"""The time left is estimated from the progress within this time."""
BAR_CHARS = 20
ERASE = "\r\x1b[2K"


class Wait:
    """A piece of work in progress.

    `step` names what it does now. While that is empty, the wait around it is shown. With None,
    no wait is shown.
    """

    def __init__(self, step: str | None) -> None:
        self.step = step
        self.share: float | None = None
        """The completed share of the whole, in [0, 1]; None if it is unknown."""
        self.was_shown = False
        self._step_at_s = time.monotonic()
        self._shares: deque[tuple[float, float]] = deque()
        """Times and shares within PACE_WINDOW_S, at most one a second."""

    def advance(self, step: str, share: float | None, at_s: float) -> None:
        """Record the current step and share."""
        if step != self.step:
            self._step_at_s = at_s
        self.step = step
        self.share = share
        if share is not None and (not self._shares or at_s > self._shares[-1][0] + 1):
            self._shares.append((at_s, share))
            while at_s > self._shares[0][0] + PACE_WINDOW_S:
                self._shares.popleft()

    def describe(self, at_s: float) -> str:
        """The step, and its duration if that is noticeable."""
        step_s = at_s - self._step_at_s
        duration = f" ({step_s:.0f} s)" if step_s >= SILENT_S else ""
        return make_printable(f"{self.step}{duration}")

    def format_bar(self, at_s: float) -> str:
        """The bar, the share and the time left, to put before the step; empty without a share."""
        if self.share is None:
            return ""

        first_at_s, first_share = self._shares[0]
        left = "-:--:--"
        if self.share > first_share:
            left_s = round((at_s - first_at_s) * (1 - self.share) / (self.share - first_share))
            left = f"{left_s // 3600}:{left_s // 60 % 60:02}:{left_s % 60:02}"
        bar = "#" * round(self.share * BAR_CHARS)
        return f"[{bar:{BAR_CHARS}}] {self.share:4.0%} {left} "


class StatusLine:
    """Shows the waits of a process. Any thread may call it. `tell` prints a plain line."""

    def __init__(self, tell: Callable[[str], None]) -> None:
        self._tell = tell
        self._lock = threading.RLock()
        self._waits: list[Wait] = []
        self._watching = contextlib.ExitStack()
        self._watcher: threading.Thread | None = None
        self._terminal: TextIO | None = None
        self._is_drawn = False
        self._is_mid_line = False
        self._drawn_at_s = self._written_at_s = -math.inf

    @contextlib.contextmanager
    def show(self, wait: Wait) -> Iterator[None]:
        """Show a wait for the time of the block. The last one ends the thread."""
        with self._lock:
            if not self._waits:
                self._start_watching()
            self._waits.append(wait)
            if wait.step is None:
                self._erase()
        try:
            yield
        finally:
            self._remove(wait)

    def _remove(self, wait: Wait) -> None:
        with self._lock:
            self._waits.remove(wait)
            if self._is_drawn or wait.step is None:  # the user has seen something until now
                self._written_at_s = time.monotonic()
                self._is_mid_line = False
            self._erase()
            if self._waits:
                return
            self._watching.close()
            watcher = self._watcher

        # The caller may fork next. The thread needs the lock until it ends.
        assert watcher is not None
        watcher.join()

    def advance(self, wait: Wait, step: str, share: float | None) -> None:
        """Record the progress of a wait, and show it if that is due."""
        at_s = time.monotonic()
        with self._lock:
            part_before = -1 if wait.share is None else int(wait.share * PLAIN_PARTS)
            wait.advance(step, share, at_s)
            if share is None or wait is not self._find_shown():
                return
            if self._terminal is not None:
                if at_s - self._drawn_at_s >= REFRESH_PERIOD_S:
                    self._draw(wait, at_s)
            elif int(share * PLAIN_PARTS) > part_before:
                self._print(wait, at_s)

    def look(self, at_s: float) -> None:
        """Show the current wait if the command has been silent."""
        with self._lock:
            if (wait := self._find_shown()) is None:
                return
            silent_s = at_s - self._written_at_s
            if self._terminal is None:
                if silent_s >= (PLAIN_PERIOD_S if wait.was_shown else SILENT_S):
                    self._print(wait, at_s)
            elif self._is_drawn or silent_s >= SILENT_S:
                self._draw(wait, at_s)

    def write(self, stream: TextIO, text: str) -> int:
        """Write other output, which takes the place of the line."""
        with self._lock:
            if text:
                self._erase()
                self._written_at_s = time.monotonic()
                self._is_mid_line = not text.endswith("\n")
            return stream.write(text)

    def _start_watching(self) -> None:
        """Pass all output through `write`, and call `look` in a thread."""
        is_terminal = sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
        self._terminal = sys.stderr if is_terminal else None
        self._written_at_s = time.monotonic()
        self._drawn_at_s = -math.inf
        self._is_mid_line = False
        stdout: Any = _WatchedStream(sys.stdout, self)
        stderr: Any = _WatchedStream(sys.stderr, self)
        self._watching.enter_context(contextlib.redirect_stdout(stdout))
        self._watching.enter_context(contextlib.redirect_stderr(stderr))

        ended = threading.Event()
        self._watching.callback(ended.set)

        def watch() -> None:
            while not ended.wait(LOOK_S):
                self.look(time.monotonic())

        self._watcher = threading.Thread(target=watch, name="status line", daemon=True)
        self._watcher.start()

    def _find_shown(self) -> Wait | None:
        wait = next((wait for wait in reversed(self._waits) if wait.step != ""), None)
        return None if wait is None or wait.step is None else wait

    def _print(self, wait: Wait, at_s: float) -> None:
        share = "" if wait.share is None else f"{wait.share:4.0%} "
        self._tell(f"  {share}{wait.describe(at_s)}")
        self._written_at_s = at_s
        wait.was_shown = True

    def _draw(self, wait: Wait, at_s: float) -> None:
        if self._is_mid_line:
            return
        line = wait.format_bar(at_s) + wait.describe(at_s)
        width = shutil.get_terminal_size().columns - 1
        if len(line) > width:
            line = line[: width - 3] + "..."
        # The cursor returns, so that the log of a child process overwrites the line.
        self._send(f"{ERASE}{line}\r")
        self._is_drawn = True
        self._drawn_at_s = at_s

    def _erase(self) -> None:
        if self._is_drawn:
            self._is_drawn = False
            self._send(ERASE)

    def _send(self, text: str) -> None:
        assert self._terminal is not None
        with contextlib.suppress(OSError):  # the work goes on if the terminal has closed
            self._terminal.write(text)
            self._terminal.flush()


class _WatchedStream:
    """A text stream whose output passes through a StatusLine."""

    def __init__(self, stream: TextIO, line: StatusLine) -> None:
        self._stream = stream
        self._line = line

    def write(self, text: str) -> int:
        return self._line.write(self._stream, text)

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)
