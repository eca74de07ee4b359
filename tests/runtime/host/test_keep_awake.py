"""Tests of keeping processors busy during measurements."""

from __future__ import annotations

import os
from pathlib import Path

import psutil
import pytest

from drlctl.runtime.host.keep_awake import keep_host_awake, should_keep_awake
from tests.support.host import linux, make_system
from tests.support.live.processes import until


def spinners() -> list[psutil.Process]:
    """Child processes that keep a processor busy."""
    return [
        child
        for child in psutil.Process().children()
        if any(part.endswith("spin.py") for part in child.cmdline())
    ]


@pytest.mark.slow
@linux
def test_one_process_of_the_lowest_class_for_each_processor() -> None:
    """One idle-priority process runs on each processor during the block, and none after it."""

    def look() -> None:
        with keep_host_awake(wanted=True) as awake:
            processors = sorted(os.sched_getaffinity(0))
            until(lambda: len(spinners()) == len(processors))  # a new process has no name yet
            found = spinners()
            assert awake
            assert (
                sorted(processor for child in found for processor in settled(child)) == processors
            )
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        look()
    assert spinners() == []


def settled(child: psutil.Process) -> list[int]:
    """The processors of a process, after it was set to idle priority."""
    while os.sched_getscheduler(child.pid) != os.SCHED_IDLE:
        assert child.is_running()
    return sorted(os.sched_getaffinity(child.pid))


def test_it_can_be_turned_off() -> None:
    """Nothing runs if it is turned off."""
    with keep_host_awake(wanted=False) as awake:
        assert not awake
        assert spinners() == []


@pytest.mark.parametrize(
    ("flags", "quota", "expected"),
    [
        ("fpu hypervisor", "max 100000", True),
        ("fpu hypervisor", "200000 100000", False),
        ("fpu", "max 100000", False),
    ],
)
def test_only_virtual_machines_without_a_quota_are_kept_busy(
    tmp_path: Path, flags: str, quota: str, expected: bool
) -> None:
    """Processors are kept busy only on virtual machines without a processor quota."""
    system = make_system(tmp_path, "0::/", {"cpu.max": quota})
    assert not should_keep_awake(system)
    (system / "proc/cpuinfo").write_text(f"flags\t\t: {flags}\n")
    assert should_keep_awake(system) is expected
