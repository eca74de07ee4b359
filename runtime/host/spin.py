"""Keeps one processor busy at idle priority.

    python -I -S spin.py PROCESSOR

It imports only the standard library.
"""

from __future__ import annotations

import os
import sys

TURNS = 1_000_000
"""The iterations of an empty loop between two checks that the parent process exists.

They take some hundredths of a second.
"""


def spin(processor: int) -> None:
    """Keep one processor busy, in the lowest scheduling class, until the parent process ends."""
    parent = os.getppid()
    os.sched_setaffinity(0, {processor})
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    while os.getppid() == parent:
        for _ in range(TURNS):
            pass


if __name__ == "__main__":
    spin(int(sys.argv[1]))
