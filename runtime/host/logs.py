"""The log of a process on standard error: text for people, or one JSON object per line.

The same record in both formats:

    2026-03-02 09:14:07,120 WARNING drlctl.state: lost the upstream node tier=edge after_s=0.33

    {"at":"2026-03-02T09:14:07.120Z","level":"warning","logger":"drlctl.state",
     "text":"lost the upstream node","tier":"edge","after_s":0.33}
"""

from __future__ import annotations

import logging
import os
from collections import Counter
from collections.abc import Mapping
from datetime import UTC, datetime

import msgspec

from drlctl.runtime.host.advice import add_site
from drlctl.runtime.host.passwords import hide_passwords
from drlctl.runtime.host.safe_text import make_printable, make_printable_block

FORMAT_VARIABLE = "DRLCTL_LOG"
"""Environment variable that selects the format: `json`, or text for any other value.

Child processes inherit it.
"""
STATE = logging.getLogger("drlctl.state")
"""Changes of the system's state, which are logged at every level."""
LEVELS = {"info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
MAX_WARNINGS = 20
"""Most warnings or errors of one kind in a minute."""
MAX_NOTES = 1000
"""The maximum number of lines of one kind in a minute, below the level WARNING.

An example of a kind is the line for each machine that joins.
"""


def configure() -> None:
    """Log warnings, errors and changes of state.

    With DRLCTL_DEBUG=1, everything from the level INFO on is logged.
    """
    verbose = os.environ.get("DRLCTL_DEBUG", "") not in ("", "0")
    handler = logging.StreamHandler()
    handler.setFormatter(JsonLines() if os.environ.get(FORMAT_VARIABLE) == "json" else TextLines())
    handler.addFilter(LineBudget())
    logging.basicConfig(level=logging.INFO if verbose else logging.WARNING, handlers=[handler])
    STATE.setLevel(logging.INFO)


def guard_plain_warnings() -> None:
    """Make warnings printable in a process that does not call `configure`."""
    if logging.lastResort is not None:
        logging.lastResort.setFormatter(TextLines("%(message)s"))


def log_state(text: str, details: Mapping[str, str | float], level: str = "info") -> None:
    """Log a change of state.

    `text` is the same for each change of its kind, and `details` say what is special about this
    one.
    """
    STATE.log(LEVELS[level], text, extra={"details": dict(details)})


class LineBudget(logging.Filter):
    """Limits the number of lines of each kind in a minute.

    Peers can thus neither fill the disk nor crowd out other kinds. A kind is one logging statement
    in the code, even in a library. For changes of state, it is their text.
    """

    def __init__(self) -> None:
        super().__init__()
        self._minute = 0.0
        self._counts = Counter[object]()

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether the line is written. The last one of its kind says that it is the last."""
        if (minute := record.created // 60) != self._minute:
            self._minute = minute
            self._counts.clear()

        kind = record.msg if record.name == STATE.name else (record.pathname, record.lineno)
        limit = MAX_WARNINGS if record.levelno >= logging.WARNING else MAX_NOTES
        self._counts[kind] += 1
        if self._counts[kind] == limit:
            record.details = getattr(record, "details", {}) | {
                "left_out": "further such lines in this minute"
            }
        return self._counts[kind] <= limit


class TextLines(logging.Formatter):
    """Lines of text with the details as key=value."""

    def __init__(self, layout: str = "%(asctime)s %(levelname)s %(name)s: %(message)s") -> None:
        super().__init__(layout)

    def format(self, record: logging.LogRecord) -> str:
        """The line, and an indented traceback if the record has one."""
        return make_printable_block(hide_passwords(super().format(record)))

    def formatMessage(self, record: logging.LogRecord) -> str:  # the name is logging's
        """The line with its details."""
        details = "".join(
            f" {name}={_format_value(value)}"
            for name, value in getattr(record, "details", {}).items()
        )
        return make_printable(add_site(super().formatMessage(record) + details))


class JsonLines(logging.Formatter):
    """One JSON object per line."""

    def format(self, record: logging.LogRecord) -> str:
        """The object, with the details as members of their own."""
        at = (
            datetime.fromtimestamp(record.created, UTC)
            .isoformat(timespec="milliseconds")
            .replace("+00:00", "Z")
        )
        line = {
            "at": at,
            "level": record.levelname.lower(),
            "logger": record.name,
            "text": record.getMessage(),
        }
        if record.exc_info:
            line["error"] = self.formatException(record.exc_info)
        members = {
            name: hide_passwords(value) if isinstance(value, str) else value
            for name, value in (line | getattr(record, "details", {})).items()
        }
        return make_printable(msgspec.json.encode(members).decode())


def _format_value(value: str | float) -> str:
    """Format a value, in quotes if it has blanks or line breaks.

    The quotes ensure that no value can look like another line.
    """
    text = f"{value:.4g}" if isinstance(value, float) else str(value)
    if text.isprintable() and " " not in text and text:
        return text
    return repr(text)
