"""Tests of the energy meter for NVIDIA GPUs, on the GPUs of the test machine, if any."""

from __future__ import annotations

import time

import pytest

from drlctl.runtime.energy.nvml import nvml_meter


def test_gpus_give_a_figure_or_a_reason() -> None:
    """There is an energy, or the reason why there is none."""
    reading = nvml_meter().read()
    assert (reading.joules is None) == reading.note.startswith("not measured: ")
    assert len(reading.note) > len("not measured: ")


@pytest.mark.skipif(nvml_meter().read().joules is None, reason=f"GPU energy is {nvml_meter().read().note}")
def test_an_idle_gpu_takes_power() -> None:
    """The energy of a second is that of a plausible power."""
    meter = nvml_meter()
    time.sleep(1.0)
    reading = meter.read()
    assert reading.joules is not None
    assert 1.0 < reading.joules / reading.duration_s < 2000.0 * (1 + reading.note.count(", "))
