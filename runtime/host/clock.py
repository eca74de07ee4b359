"""The identity of this process's monotonic clock, which the processes of one host share."""

from __future__ import annotations

import os
import socket
import zlib
from functools import cache
from pathlib import Path

UNKNOWN_CLOCK = 0


@cache
def identify_clock() -> int:
    """A number that only processes with the same `time.perf_counter` have in common.

    It is UNKNOWN_CLOCK on other systems than Linux. Containers may have different numbers, although
    their clocks agree.
    """
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
        time_namespace = os.readlink("/proc/self/ns/time")
    except OSError:
        return UNKNOWN_CLOCK

    # Clones of a running virtual machine have the same boot id.
    return zlib.crc32(f"{boot_id} {time_namespace} {socket.gethostname()}".encode())
