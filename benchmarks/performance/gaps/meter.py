"""Measures jobs by the CPU time of this process and all that it has started."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import median
from typing import NamedTuple

from benchmarks.performance.cpu_time import read_family_cpu_s

DRLCTL = (sys.executable, "-m", "drlctl")
IDLE_S = 3.0

Job = Callable[[], object]


class Gap(NamedTuple):
    """One row of the table."""

    feature: str
    cpu_s: float
    plain_way: str
    plain_cpu_s: float


def run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"error: {' '.join(command)} has failed: {done.stderr[-2000:]}")


def run_python(code: str) -> None:
    run(sys.executable, "-c", code)


def measure_once_s(job: Job, idle_share: float = 0.0) -> float:
    """The CPU time of a job, without the `idle_share` of a core that a site takes anyway."""
    before_s, began_at_s = read_family_cpu_s(), time.monotonic()
    job()
    return read_family_cpu_s() - before_s - idle_share * (time.monotonic() - began_at_s)


def measure_s(job: Job, idle_share: float = 0.0, least_s: float = 0.3) -> float:
    """The median of three means, after a warm-up. A mean covers at least `least_s` of runs."""
    began_at_s = time.monotonic()
    job()
    count = max(1, round(least_s / (time.monotonic() - began_at_s)))

    def repeat() -> None:
        for _ in range(count):
            job()

    return median(measure_once_s(repeat, idle_share) for _ in range(3)) / count


def measure_idle_share() -> float:
    return measure_once_s(lambda: time.sleep(IDLE_S)) / IDLE_S


@contextmanager
def run_site(*models: str) -> Iterator[None]:
    """`drlctl up`, whose edge computes every request."""
    command = (*DRLCTL, "up", *models, "--policy=edge-only", "--slo=60s")
    with (
        open("up.log", "a", encoding="utf-8") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log) as site,
    ):
        try:
            assert site.stdout is not None
            if not site.stdout.readline():
                sys.exit(f"error: {' '.join(command)} has failed")
            yield
        finally:
            site.send_signal(signal.SIGINT)
