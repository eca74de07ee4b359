"""Tests of reading the limits of this process's control groups."""

from __future__ import annotations

import math
import os
import platform
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from drlctl.runtime.host.limits import read_free_memory_bytes, read_processor_limit
from tests.support.host import make_system

SERVICE = "system.slice/drlctl.service"


@pytest.mark.parametrize(
    ("membership", "files", "processors"),
    [
        ("0::/", {"cpu.max": "max 100000"}, math.inf),
        ("0::/", {"cpu.max": "150000 100000"}, 1.5),  # a container
        (f"0::/{SERVICE}", {f"{SERVICE}/cpu.max": "100000 100000"}, 1.0),
        (
            f"0::/{SERVICE}",
            {f"{SERVICE}/cpu.max": "max 100000", "system.slice/cpu.max": "50000 100000"},
            0.5,
        ),
        (f"0::/{SERVICE}", {"user.slice/cpu.max": "50000 100000"}, math.inf),  # another group's
        (
            "4:cpu,cpuacct:/job\n0::/",
            {
                "cpu,cpuacct/job/cpu.cfs_quota_us": "200000",
                "cpu,cpuacct/job/cpu.cfs_period_us": "100000",
            },
            2.0,
        ),
        (
            "1:cpu:/job",
            {"cpu/job/cpu.cfs_quota_us": "-1", "cpu/job/cpu.cfs_period_us": "100000"},
            math.inf,
        ),
        # /docker is not visible to it.
        (
            "1:cpu:/docker/1a2b",
            {"cpu/cpu.cfs_quota_us": "100000", "cpu/cpu.cfs_period_us": "100000"},
            1.0,
        ),
        ("1:cpuset:/\n0::/job", {"unified/job/cpu.max": "300000 100000"}, 3.0),
        ("", {}, math.inf),
    ],
)
def test_the_lowest_quota_above_this_process_holds(
    tmp_path: Path, membership: str, files: dict[str, str], processors: float
) -> None:
    """The processor limit is the lowest quota of the process's group and its parents, in both
    cgroup versions.
    """
    assert read_processor_limit(make_system(tmp_path, membership, files)) == processors


@pytest.mark.parametrize(
    ("membership", "files", "num_bytes"),
    [
        (
            f"0::/{SERVICE}",
            {f"{SERVICE}/memory.max": "max", "system.slice/memory.max": "1000"},
            1000,
        ),
        (
            "4:memory:/job",
            {
                "memory/job/memory.limit_in_bytes": "2000",
                "memory/memory.limit_in_bytes": str(2**63 - 4096),
            },
            2000,
        ),
        (
            "0::/",
            {"memory.max": "1000", "memory.stat": "anon 300\nfile 600\ninactive_anon 200"},
            700,
        ),
        ("0::/", {"memory.max": "max", "memory.high": "800", "memory.stat": "anon 300"}, 500),
        ("0::/", {"memory.max": "600", "memory.high": "800", "memory.stat": "anon 300"}, 300),
        (f"0::/{SERVICE}", {f"{SERVICE}/memory.max": "900", "system.slice/memory.high": "70"}, 70),
        # A group may exceed memory.high.
        ("0::/", {"memory.high": "200", "memory.stat": "anon 300"}, 0),
        # The files of a tmpfs are a part of `file` or `cache`, but cannot be dropped.
        (
            "0::/",
            {"memory.max": "1000", "memory.stat": "anon 300\nfile 600\nshmem 400\nshmem_thp 9"},
            300,
        ),
        (
            "4:memory:/",
            {
                "memory/memory.limit_in_bytes": "1000",
                "memory/memory.stat": "rss 5\nshmem 7\ntotal_rss 300\ntotal_shmem 400",
            },
            300,
        ),
        ("0::/", {}, 5000),
    ],
)
def test_the_lowest_memory_limit_holds(
    tmp_path: Path, membership: str, files: dict[str, str], num_bytes: float
) -> None:
    """The memory limit is the lowest one of the group and its parents."""
    with patch("psutil.virtual_memory", return_value=Mock(available=5000)):
        assert read_free_memory_bytes(make_system(tmp_path, membership, files)) == num_bytes


@pytest.mark.slow
def test_a_real_quota_is_found() -> None:
    """The quota of a real control group is found."""
    root = next(
        (path for path in (Path("/sys/fs/cgroup/cpu"), Path("/sys/fs/cgroup")) if path.is_dir()),
        Path("/nowhere"),
    )
    group = root / f"drlctl-test-{os.getpid()}"
    try:
        group.mkdir()
    except OSError as exc:
        pytest.skip(f"making a control group needs root: {exc}")

    try:
        version_2 = (group / "cpu.max").exists()
        if not version_2 and not (group / "cpu.cfs_quota_us").exists():
            pytest.skip("control groups of this system do not limit processor time")
        (group / ("cpu.max" if version_2 else "cpu.cfs_quota_us")).write_text("100000")
        code = (
            f"open('{group}/cgroup.procs', 'w').write('0');from drlctl.runtime.host.limits import"
            " *; print(read_processor_limit())"
        )
        assert (
            subprocess.run(
                [sys.executable, "-c", code], capture_output=True, text=True, check=True
            ).stdout
            == "1.0\n"
        )
    finally:
        group.rmdir()


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has these settings")
def test_kept_memory_stays_in_the_process_after_it_is_freed() -> None:
    program = """
import psutil
from drlctl.runtime.host.limits import keep_free_memory

def stays():
    before = psutil.Process().memory_info().rss
    len(b"x" * (64 << 20))
    return psutil.Process().memory_info().rss - before > 32 << 20

print(stays(), keep_free_memory() or stays())
"""
    assert subprocess.check_output([sys.executable, "-c", program]).split() == [b"False", b"True"]
