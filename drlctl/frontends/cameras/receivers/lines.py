"""Results as JSON lines, in a file or on standard output."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from drlctl.frontends.cameras.backlog import ResultLine

STDOUT_DESCRIPTOR = 1
"""Unlike `sys.stdout`, it has no lock that a blocked write would hold at the program's end."""


class LineWriter:
    """Appends to a file. It opens the file for each line, so the file can be rotated at any time.

    Args:
        file: A path, whose folder is made if it is missing, or a descriptor.
        on_broken_pipe: Called when the reader of a pipe has gone.
    """

    batch_size = 1

    def __init__(self, file: Path | int, on_broken_pipe: Callable[[], None] | None = None) -> None:
        self._file = file
        self._on_broken_pipe = on_broken_pipe
        self._is_torn = False
        """Whether a full disk has taken only the beginning of the last line."""

    def send(self, lines: Sequence[ResultLine]) -> bool:
        """Write the lines. Raises OSError."""
        try:
            for line in lines:
                self._write(b"\n" * self._is_torn + line.text + b"\n")
        except BrokenPipeError:
            if self._on_broken_pipe is not None:
                self._on_broken_pipe()
            raise
        return bool(lines)

    def _write(self, rest: bytes) -> None:
        if isinstance(self._file, Path):
            self._file.parent.mkdir(parents=True, exist_ok=True)
        with open(self._file, "ab", buffering=0, closefd=isinstance(self._file, Path)) as file:
            while rest:
                rest = rest[os.write(file.fileno(), rest) :]
                self._is_torn = bool(rest)

    def close(self) -> None:
        """No file is open."""
