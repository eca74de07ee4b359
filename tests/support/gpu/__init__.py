"""Controls the emulated GPU of sitecustomize.py."""

from __future__ import annotations

import json
from functools import cache, partial
from pathlib import Path

import pytest

from drlctl.runtime.inference import accelerators
from drlctl.runtime.storage.files import write_atomically
from tests.support.gpu import sitecustomize

SETTINGS = {
    "has_driver": True,  # without it, sessions silently get the CPU
    "has_tensorrt": True,
    "broken_pid": -1,  # the process whose CUDA calls all fail, as after an illegal address
    "is_exclusive": False,  # whether that process keeps others from using the GPU
    "load_error": "",  # for all graphs but the probe
    "run_error": "",
    "deviation": 0.0,  # relative to the CPU's results
    "is_host_full": False,  # whether the host has almost no free memory
    "load_s": 0.0,
    "new_shape_s": 0.6,  # for each shape after a session's first, which "load_s" includes
    "changed_shape_s": 0.1,  # for a return to an earlier shape
    "cpu_s": 0.01,  # so that the GPU is faster
}


class StandInGpu:
    """A GPU for the processes that a test starts. Its settings may change while they run."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder = folder
        self._monkeypatch = monkeypatch
        self._settings: dict[str, object] = dict(SETTINGS)
        monkeypatch.setenv(sitecustomize.FOLDER, str(folder))
        monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
        monkeypatch.setenv("NVIDIA_TF32_OVERRIDE", "1")
        (folder / "events").touch()
        self.change()

    def install(self) -> None:
        """Give this process the GPU too."""
        sitecustomize.install(partial(self._monkeypatch.setattr, raising=False))
        load_anew = cache(accelerators._load_cuda.__wrapped__)
        self._monkeypatch.setattr(accelerators, "_load_cuda", load_anew)

    def change(self, **settings: object) -> None:
        assert settings.keys() <= SETTINGS.keys()
        self._settings |= settings
        write_atomically(self._folder / "settings.json", json.dumps(self._settings).encode())

    def list_pids(self, event: str) -> list[int]:
        """The process of each "run", "refuse", "compile" or "reshape" so far."""
        lines = map(str.split, (self._folder / "events").read_text().splitlines())
        return [int(pid) for name, pid in lines if name == event]
