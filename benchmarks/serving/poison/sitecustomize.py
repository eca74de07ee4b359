"""Makes ONNX Runtime misbehave for marked inputs.

It does so in each process that has this folder in its PYTHONPATH.

A run sleeps instead of computing, so that nodes on one host do not compete for its cores.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import signal
import time
import traceback
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
from onnxruntime.capi.onnxruntime_pybind11_state import InvalidArgument

MARKS = {
    "crash": -1001,
    "hang": -1002,
    "endless": -1003,
    "allocation": -1004,
    "kill": -1005,
    "deadlock": -1006,
    "garbage": -1007,
}
RUN_S = 0.1
BROKEN = "POISON_BROKEN"
"""Names a file. While that has a text such as "crash 3", every third run of a process crashes."""
run_plainly = onnxruntime.InferenceSession.run
broken_runs = itertools.count(1)


def find_machine_faults() -> set[str]:
    """The faults of this run that do not depend on its input."""
    try:
        kind, period = Path(os.environ.get(BROKEN, "")).read_text(encoding="ascii").split()
    except OSError, ValueError:
        return set()
    return {kind} if next(broken_runs) % int(period) == 0 else set()


def run(session: Any, outputs: Any, feed: dict[str, np.ndarray], options: Any = None) -> Any:
    found = {
        kind for kind, mark in MARKS.items() for tensor in feed.values() if (tensor == mark).any()
    }
    found |= find_machine_faults()
    time.sleep(RUN_S)
    if "crash" in found:
        ctypes.string_at(0)
    if "error" in found:
        raise InvalidArgument("the driver has failed")
    if "hang" in found:
        time.sleep(1e6)
    if "deadlock" in found:
        ctypes.PyDLL(None).pause()  # it keeps the interpreter's lock
    if "allocation" in found:
        bytearray(1 << 60)
    if "kill" in found:
        signal.raise_signal(signal.SIGKILL)  # as the kernel does when memory runs out
    if "garbage" in found:
        slot = next(frame for frame, _ in traceback.walk_stack(None) if "channel" in frame.f_locals)
        slot.f_locals["channel"].send("no result")

    while "endless" in found and not options.terminate:
        time.sleep(0.01)
    return run_plainly(session, outputs, feed, options)


if __name__ == "sitecustomize":
    onnxruntime.InferenceSession.run = run
