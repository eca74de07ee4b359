"""Keeps one processor busy at idle priority.

    python -I -S spin.py PROCESSOR

It imports only the standard library.
"""

from __future__ import annotations

import os
import sys

TURNS = 1_000_000
"""Iterations of an empty loop, some hundredths of a second, between two checks that the parent
process exists.
"""


def spin(processor: int) -> None:
    """Run an empty loop on one processor, in the lowest scheduling class, until the parent process
    ends.
    """
    parent = os.getppid()
    os.sched_setaffinity(0, {processor})
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    while os.getppid() == parent:
        for _ in range(TURNS):
            pass


if __name__ == "__main__":
    spin(int(sys.argv[1]))
