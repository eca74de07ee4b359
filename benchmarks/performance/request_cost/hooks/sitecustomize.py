"""Makes a device's model sleep for $MODEL_SLEEP_S, so that its policy offloads.

It acts in each process that has this folder in its PYTHONPATH. Unlike an emulated slowdown, it
leaves the device's event loop as it is on a real site.

It also provides `os.memfd_create`, which version 0.4.0 needs, and portable builds of Python lack.
"""

from __future__ import annotations

import ctypes
import os
from typing import Any


def slow_down(sleep_s: float) -> None:
    from drlctl.runtime.inference.engine import Engine
    from drlctl.runtime.inference.sessions import wait_unless_cancelled

    run = Engine.run

    def run_slowly(*arguments: Any) -> Any:
        wait_unless_cancelled(sleep_s)
        return run(*arguments)

    Engine.run = run_slowly  # type: ignore[method-assign, assignment]


if __name__ == "sitecustomize":
    vars(os)["memfd_create"] = lambda name: ctypes.CDLL(None).memfd_create(name.encode(), 0)
    if "MODEL_SLEEP_S" in os.environ:
        slow_down(float(os.environ["MODEL_SLEEP_S"]))
