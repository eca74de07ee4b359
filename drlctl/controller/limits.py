"""The limits of a controller's capacity: devices, time and open files.

Reaching one is a problem of its site.
"""

from __future__ import annotations

from typing import Literal

Limit = Literal["devices", "time", "files"]
REASONS: dict[Limit, str] = {
    "devices": "more nodes report than it has room for; divide them among several sites",
    "time": (
        "reports come faster than it reads them, so its figures are late; give it a faster core,"
        " or fewer devices"
    ),
    "files": (
        "it closes connections, because it may not open more files; raise `ulimit -Hn`, or"
        " LimitNOFILE of its service"
    ),
}
NOT_FOLLOWED = "the controller does not follow all devices"
TOLD_S = 60.0
"""A limit is a problem for this time after it was reached."""
