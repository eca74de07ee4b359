"""Measured energy of NVIDIA GPUs, from the counters of the driver's management library (NVML).

They need the extra `nvidia`, and a GPU of the Volta generation (2017) or a later one. A counter covers the whole GPU, with all processes
and idle power.
Source: NVML API reference, nvmlDeviceGetTotalEnergyConsumption.
"""

from __future__ import annotations

from functools import partial

from drlctl.runtime.energy.meter import EnergyCounter, EnergyMeter
from drlctl.runtime.extras import missing_extra


def nvml_meter() -> EnergyMeter:
    """Start to measure the energy of the host's NVIDIA GPUs."""
    return EnergyMeter(_find_gpus, "NVML ({names}): the whole GPUs with all processes and idle power")


def _find_gpus() -> list[EnergyCounter]:
    """The counters of this host's GPUs. Raises OSError without the extra, a driver or a GPU."""
    try:
        import pynvml
    except ImportError as exc:
        raise OSError(str(missing_extra("NVML", "nvidia"))) from exc

    def read_joules(handle: object) -> float:
        try:
            return pynvml.nvmlDeviceGetTotalEnergyConsumption(handle) / 1e3
        except pynvml.NVMLError as exc:
            raise OSError(f"cannot read the energy of an NVIDIA GPU: {exc}") from exc

    try:
        pynvml.nvmlInit()
        handles = [pynvml.nvmlDeviceGetHandleByIndex(index) for index in range(pynvml.nvmlDeviceGetCount())]
        gpus = [EnergyCounter(pynvml.nvmlDeviceGetName(handle), partial(read_joules, handle)) for handle in handles]
    except pynvml.NVMLError as exc:
        raise OSError(f"no access to NVIDIA GPUs: {exc}") from exc
    if not gpus:
        raise OSError("no NVIDIA GPU")
    return gpus
