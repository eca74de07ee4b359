"""The CPU time of running processes, from the kernel's exact clocks. It needs Linux."""

from __future__ import annotations

import ctypes
import os
import time

import psutil


def read_cpu_s(pid: int) -> float:
    """A process's CPU time. That of psutil has a resolution of only 10 ms."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"process {pid} has ended during the measurement")
    return time.clock_gettime(clock.value)


def list_family(pid: int) -> list[int]:
    """A process and its descendants."""
    return [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]


def read_family_cpu_s() -> float:
    """The CPU time of this process and all its descendants, including those that have ended."""
    family = list_family(os.getpid())
    of_ended_s = sum(sum(psutil.Process(pid).cpu_times()[2:4]) for pid in family)
    return of_ended_s + sum(map(read_cpu_s, family))
