"""Measured energy of NVIDIA GPUs, from the counters of the driver's management library (NVML).

They need the extra `nvidia`, and a GPU of the Volta generation (2017) or a later one. A counter covers the whole GPU, with all processes
and idle power.
Source: NVML API reference, nvmlDeviceGetTotalEnergyConsumption.
"""

from __future__ import annotations

import math
from typing import Any

import msgspec

from drlctl.runtime.energy.meter import EnergyMeter
from drlctl.runtime.extras import missing_extra


class Gpu(msgspec.Struct, frozen=True, kw_only=True):
    """The energy counter of one GPU. It starts when the driver is loaded."""

    name: str
    handle: Any
    range_joules: float = math.inf

    def read_joules(self) -> float:
        """The counter. Raises OSError if it cannot be read."""
        import pynvml

        try:
            return pynvml.nvmlDeviceGetTotalEnergyConsumption(self.handle) / 1e3
        except pynvml.NVMLError as exc:
            raise OSError(f"{self.name}: {exc}") from exc


class NvmlMeter(EnergyMeter):
    """Measures the energy of the host's NVIDIA GPUs."""

    def __init__(self) -> None:
        gpus: tuple[Gpu, ...] = ()
        unavailable = ""
        try:
            gpus = find_gpus()
        except ImportError:
            unavailable = str(missing_extra("NVML", "nvidia"))
        except OSError as exc:
            unavailable = str(exc)
        if not gpus and not unavailable:
            unavailable = "no NVIDIA GPU"
        super().__init__(gpus, unavailable, "NVML ({names}): the whole GPUs with all processes and idle power")


def find_gpus() -> tuple[Gpu, ...]:
    """The NVIDIA GPUs of this host. Raises ImportError without the extra, OSError without a driver."""
    import pynvml

    try:
        pynvml.nvmlInit()
        handles = [pynvml.nvmlDeviceGetHandleByIndex(index) for index in range(pynvml.nvmlDeviceGetCount())]
        return tuple(Gpu(name=pynvml.nvmlDeviceGetName(handle), handle=handle) for handle in handles)
    except pynvml.NVMLError as exc:
        raise OSError(f"no access to NVIDIA GPUs: {exc}") from exc
