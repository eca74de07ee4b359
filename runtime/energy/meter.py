"""Measures a host's power with the energy counters of CPUs (RAPL) and NVIDIA GPUs (NVML).

A counter covers a whole package or GPU, with all processes. Virtual machines and most ARM boards
have no RAPL counters, and since Linux 5.10 only root may read them by default (CVE-2020-8694). GPUs
need the extra `nvidia`, and the Volta generation or a later one.

Sources: Linux kernel documentation, "Power Capping Framework"; NVML API reference,
nvmlDeviceGetTotalEnergyConsumption.
"""

from __future__ import annotations

import logging
import math
import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from drlctl.runtime.energy.model import ComputePower

log = logging.getLogger(__name__)

POWERCAP = Path("/sys/class/powercap")
PHASE_S = 0.3
"""Length of an idle or a busy phase. NVML updates its counters about every 0.1 s."""
NUM_PHASES = 3
"""Phases of each kind. Their median ignores one in which another process was busy."""
LEAST_RISE = 1.05
"""A smaller ratio of busy to idle power counts as noise."""


class EnergyCounter(NamedTuple):
    """The energy counter of a processor package or a GPU."""

    read: Callable[[], int]
    unit_joules: float
    wraps_at: float = math.inf


def measure_power(compute: Callable[[], object]) -> ComputePower | None:
    """The host's power while it idles, and while it repeats `compute`.

    That takes about two seconds.

    None if it has no readable counter, or if computing takes no more power than idling, as with a
    GPU that the model does not use.
    """
    counters = _find_counters()
    if not counters:
        return None

    idle = partial(time.sleep, PHASE_S)
    try:
        phases = [
            (_measure_watts(counters, idle), _measure_watts(counters, compute))
            for _ in range(NUM_PHASES)
        ]
    # A driver may fail with any error, and so may a model on random inputs.
    except Exception as exc:  # noqa: BLE001
        log.warning("the power is not measured: %s", exc)
        return None

    idle_watts, busy_watts = map(statistics.median, zip(*phases, strict=True))
    if busy_watts <= LEAST_RISE * idle_watts:
        return None
    return ComputePower(busy_watts=busy_watts, idle_watts=idle_watts)


def _measure_watts(counters: Sequence[EnergyCounter], work: Callable[[], object]) -> float:
    before = [counter.read() for counter in counters]
    began_at_s = time.perf_counter()
    while (took_s := time.perf_counter() - began_at_s) < PHASE_S:
        work()

    return (
        sum(
            (one.read() - first) % one.wraps_at * one.unit_joules
            for one, first in zip(counters, before, strict=True)
        )
        / took_s
    )


def _find_counters() -> list[EnergyCounter]:
    counters = []
    for find in (_find_packages, _find_gpus):
        try:
            for counter in find():
                counter.read()
                counters.append(counter)
        # No permission, no extra, or any error of NVIDIA's driver.
        except Exception as exc:  # noqa: BLE001
            log.debug("an energy counter cannot be read: %s", exc)
    return counters


def _find_packages() -> list[EnergyCounter]:
    """The RAPL counters of the processor packages. AMD processors use the same names.

    The zones of the cores and of the whole platform would count energy twice. The memory's energy
    is left out too.
    """
    zones = [
        file.parent
        for file in POWERCAP.glob("intel-rapl:*/name")
        if file.read_bytes().startswith(b"package")
    ]
    return [
        EnergyCounter(
            partial(_read_number, zone / "energy_uj"),
            1e-6,
            _read_number(zone / "max_energy_range_uj"),
        )
        for zone in zones
    ]


def _find_gpus() -> list[EnergyCounter]:
    import pynvml

    pynvml.nvmlInit()
    handles = map(pynvml.nvmlDeviceGetHandleByIndex, range(pynvml.nvmlDeviceGetCount()))
    return [
        EnergyCounter(partial(pynvml.nvmlDeviceGetTotalEnergyConsumption, handle), 1e-3)
        for handle in handles
    ]


def _read_number(path: Path) -> int:
    return int(path.read_bytes())
