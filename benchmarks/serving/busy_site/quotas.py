"""Quotas of processor time that give each machine a steady speed.

A core of a shared host changes its speed within seconds: ResNet-50 took either 58 or 88 ms on ours.
That is more than the systems differ. So a process on each core times a small convolution, the
probe, and fits the quotas of that core's machines to it. No quota helps while a whole core is too
slow, so all times are stretched on a slow host.
"""

from __future__ import annotations

import os
import sys
import time
import timeit
from collections import deque
from functools import cache
from pathlib import Path
from statistics import median

import numpy as np
import onnx
import onnxruntime

PERIOD_US = 10_000
LEAST_QUOTA_US = 1000
"""The kernel refuses less."""
PROBE_EVERY_S = 0.1
LEAST_CHANGE = 0.06
"""Smaller changes leave a quota as it is.

The reason is that the kernel forgives a group's excess whenever the group gets a new quota.
"""
MAX_SLOW_PROBES = 30
"""Consecutive probes for which a core may be too slow without a warning."""
NUM_TRIAL_PROBES = 300
"""These last half a minute, and so meet the slow phases of a core."""
PROBE = """<ir_version: 8, opset_import: ["": 17]>
probe (float[1, 64, 14, 14] x) => (float[1, 64, 14, 14] y) {
    y = Conv<pads = [1, 1, 1, 1]>(x, kernel)
}"""


@cache
def _load_probe() -> onnxruntime.InferenceSession:
    model = onnx.parser.parse_model(PROBE)
    model.graph.initializer.append(
        onnx.numpy_helper.from_array(np.ones((64, 64, 3, 3), np.float32), "kernel")
    )
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(model.SerializeToString(), options)


def time_probe() -> float:
    """The processor time of the probe on the present core, in seconds.

    The first run only fills the caches.
    """
    session = _load_probe()
    feed = {"x": np.ones((1, 64, 14, 14), np.float32)}
    return median(
        timeit.repeat(lambda: session.run(None, feed), timer=time.thread_time, number=1, repeat=4)[
            1:
        ]
    )


def time_slow_probe() -> float:
    """The time that the probe exceeds in a twentieth of NUM_TRIAL_PROBES runs, in seconds."""
    times_s = []
    for _ in range(NUM_TRIAL_PROBES):
        times_s.append(time_probe())
        time.sleep(PROBE_EVERY_S)
    return float(np.quantile(times_s, 0.95))


def set_quota(group: Path, share: float) -> None:
    """Give a control group this share of a core."""
    quota_us = max(LEAST_QUOTA_US, round(PERIOD_US * share))
    if (group / "cpu.max").exists():
        (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
    else:
        (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
        (group / "cpu.cfs_quota_us").write_text(str(quota_us))


def keep_speeds(core: int, probes_per_s: dict[Path, float]) -> None:
    """Give each control group the time for so many probes a second on this core.

    It runs until the process is ended.
    """
    os.sched_setaffinity(0, [core])
    recent_s: deque[float] = deque(maxlen=3)
    applied_s = 0.0
    num_slow = 0
    while True:
        recent_s.append(time_probe())
        if abs(median(recent_s) - applied_s) > LEAST_CHANGE * applied_s:
            applied_s = median(recent_s)
            for group, speed in probes_per_s.items():
                set_quota(group, speed * applied_s)

        num_slow = num_slow + 1 if max(probes_per_s.values()) * applied_s > 1 else 0
        if num_slow == MAX_SLOW_PROBES:
            print(
                "warning: the host is too slow for this run; raise the factor in WORK/stretch,"
                " and delete WORK/runs",
                file=sys.stderr,
            )
        time.sleep(PROBE_EVERY_S)
