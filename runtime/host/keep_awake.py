"""Keeps the processors of a virtual machine busy during a measurement, to reduce steal time.

A hypervisor gives idle virtual processors to other machines and returns them late, which delays
requests by milliseconds. One process of the lowest scheduling class per processor prevents this.
Any other process takes precedence over it.

Measured on a virtual machine with 2 processors (`calm`, 480 requests, minutes apart): up to 15 %
steal time and a p95 of 71 to 89 ms with idle processors, below 1 % and 30 ms with busy ones.
"""

from __future__ import annotations

import contextlib
import math
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from drlctl.runtime.host.limits import SYSTEM, read_processor_limit

NOTICE = (
    "idle-priority processes keep the CPUs busy, so that the hypervisor does not take them away"
)
SPINNER = Path(__file__).with_name("spin.py")


@contextlib.contextmanager
def keep_host_awake(*, wanted: bool | None = None) -> Iterator[bool]:
    """Keep the processors busy during the block. Yields whether they are.

    With `wanted` None, `should_keep_awake` decides. Does nothing on systems without the scheduling
    class SCHED_IDLE.
    """
    if not hasattr(os, "SCHED_IDLE") or not (should_keep_awake() if wanted is None else wanted):
        yield False
        return

    with contextlib.ExitStack() as stack:
        for processor in sorted(os.sched_getaffinity(0)):
            command = [sys.executable, "-I", "-S", str(SPINNER), str(processor)]
            # its own process group, so that Ctrl-C does not stop it; the same session, because some
            # schedulers divide time by session
            spinner = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.DEVNULL, process_group=0)
            )
            stack.callback(spinner.kill)
        yield True


def should_keep_awake(system: Path = SYSTEM) -> bool:
    """Whether this is a virtual machine without a CPU quota, which busy CPUs would use up."""
    try:
        flags = (system / "proc/cpuinfo").read_text(encoding="utf-8")
    except OSError:
        return False
    return " hypervisor" in flags and math.isinf(read_processor_limit(system))
