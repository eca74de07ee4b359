"""This host's processor, and the limits that control groups put on CPU time and memory.

Containers, services and batch jobs have such limits.

A process is in one group per kind of limit (version 1) or in one for all (version 2). The limits of
all parent groups apply too.
Source: cgroups(7).
"""

from __future__ import annotations

import ctypes
import io
import math
import os
import platform
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from drlctl.runtime.errors import OutOfMemory

SYSTEM = Path("/")
SMALL_BYTES = 32 << 20
"""Smaller allocations are made without a look at the free memory."""
MEMORY_LIMITS = {
    "memory.max": "anon|shmem",
    "memory.high": "anon|shmem",
    "memory.limit_in_bytes": "total_rss|total_shmem",
}
"""A group's file with a limit -> the counters in its `memory.stat` that use it up.

Above `memory.high`, the kernel throttles the group. `shmem` includes the files of a tmpfs.
"""
OPEN_FILES = 8192
"""The limit of open files that a process asks for.

The systemd units set the same one. macOS allows 10,240.
"""


def count_usable_processors() -> float:
    """Number of processors whose time this process may use."""
    if hasattr(os, "sched_getaffinity"):
        processors = len(os.sched_getaffinity(0))
    else:
        processors = os.cpu_count() or 1
    return min(float(processors), read_processor_limit())


def count_usable_cores() -> int:
    """Number of cores that this process can keep busy at the same time; at least 1."""
    return max(1, round(count_usable_processors()))


def describe_processor() -> str:
    """The name of the board or processor, and the number of cores that this process may use.

    An example is `Raspberry Pi 4 Model B, 4 cores`.
    """
    text = _read(SYSTEM / "proc/cpuinfo")
    # The board comes last.
    names = re.findall(r"^(?:model name|Model)\s*: *(.+)$", text, re.MULTILINE)
    cores = count_usable_processors()
    return (
        f"{names[-1] if names else platform.machine()}, {cores:.3g} core{'' if cores == 1 else 's'}"
    )


def read_instruction_set() -> list[str]:
    """The processor's architecture, and on Linux its extensions."""
    return [
        platform.machine(),
        *re.findall(r"^(?:flags|Features)\s*:.*", _read(SYSTEM / "proc/cpuinfo"), re.MULTILINE)[:1],
    ]


def read_processor_limit(system: Path = SYSTEM) -> float:
    """Number of processors whose time the group of this process may use.

    The result is infinite without a quota.
    """
    shares = [math.inf]
    for group in _list_groups("cpu", system):
        quota, _, period = _read(group / "cpu.max").partition(" ")
        quota = quota or _read(group / "cpu.cfs_quota_us")
        period = period or _read(group / "cpu.cfs_period_us")
        if quota.isdecimal() and period.isdecimal():  # "max" and -1 mean no limit
            shares.append(int(quota) / int(period))
    return min(shares)


def read_free_memory_bytes(system: Path = SYSTEM) -> int:
    """Memory that this process can still get from the machine and its control groups.

    Cached files count as free, but not those of a tmpfs, which the kernel cannot drop.
    """
    free = [int(psutil.virtual_memory().available)]
    for group in _list_groups("memory", system):
        for file, counters in MEMORY_LIMITS.items():
            if (limit := _read(group / file)).isdecimal():
                statistics = _read(group / "memory.stat")
                used = re.findall(rf"^(?:{counters}) (\d+)", statistics, re.MULTILINE)
                free.append(int(limit) - sum(map(int, used)))
    return max(0, min(free))


def check_free_memory(what: str, needed_bytes: int) -> None:
    """Raise OutOfMemory unless a large allocation leaves half of the free memory."""
    if needed_bytes >= SMALL_BYTES and needed_bytes > (free_bytes := read_free_memory_bytes()) / 2:
        raise OutOfMemory(
            f"{what} needs {needed_bytes / 1e6:.0f} MB, over half of the free"
            f" {free_bytes / 1e6:.0f} MB; send a smaller file"
        )


def read_peak_memory_bytes() -> int:
    """Peak resident set size of this process.

    The result is 0 if it cannot be read, for example because too many files are open. It is read
    from /proc if possible, because getrusage also counts the process before exec, which is the
    launcher.
    """
    with suppress(OSError), io.FileIO("/proc/self/status") as file:
        if peak := file.readall().partition(b"VmHWM:")[2]:
            return int(peak.split(maxsplit=1)[0]) * 1024
    with suppress(OSError, psutil.Error):
        return int(psutil.Process().memory_info().rss)
    return 0


def allow_open_files() -> None:
    """Raise this process's limit of open files to OPEN_FILES, or as far as it may.

    The usual one is 1,024.
    """
    if sys.platform == "win32":
        return  # sockets are no files there
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES if hard == resource.RLIM_INFINITY else min(OPEN_FILES, hard)
    if 0 <= soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def return_free_memory() -> None:
    """Return to the system the freed memory that the C library's allocator still holds.

    Does nothing without glibc.
    """
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)


def keep_free_memory() -> None:
    """Let the C library's allocator reuse all freed memory, for the rest of a short process.

    It otherwise returns each large block to the system, and the next one costs a page fault for
    every 4 kB. Does nothing without glibc. Source: mallopt(3).
    """
    if platform.libc_ver()[0] == "glibc":
        m_trim_threshold, m_mmap_max = -1, -4
        ctypes.CDLL(None).mallopt(m_trim_threshold, -1)
        ctypes.CDLL(None).mallopt(m_mmap_max, 0)


def _list_groups(controller: str, system: Path) -> Iterator[Path]:
    """Folders of the groups that limit this process, each before its parents.

    A container may not see the folder of its own group. The limit is then in the topmost folder.
    """
    root = system / "sys/fs/cgroup"
    for line in _read(system / "proc/self/cgroup").splitlines():
        # A line is like `4:cpu,cpuacct:/a/b` in version 1, and like `0::/a/b` in version 2. The
        # name of the mount varies by system.
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        for mount in (
            (root / controllers, root / controller) if controllers else (root, root / "unified")
        ):
            group = mount / path.lstrip("/")
            yield from (
                folder for folder in (group, *group.parents) if folder.is_relative_to(mount)
            )


def _read(path: Path) -> str:
    """The text of a file without the line end; empty if the file does not exist."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""
