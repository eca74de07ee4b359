"""The thread that checks a node's backends, and tries its failed accelerators again.

An Engine computes one model. It may use a backend, which is an inference server such as Triton, or an accelerator such as a GPU.
This thread only calls `Engine.check` again and again. That method does the work, and may take seconds.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from drlctl.runtime.inference.engine import Engine

PERIOD_S, PAUSE_FACTOR = 2.0, 20
"""The shortest pause between two checks, in seconds and as a multiple of the processor time of a check."""


@contextmanager
def check_providers(engines: Mapping[str, Engine]) -> Iterator[None]:
    """Check these engines, which may change, during the `with` block."""
    stopping = threading.Event()

    def repeat() -> None:
        took_s = 0.0
        while not stopping.wait(max(PERIOD_S, PAUSE_FACTOR * took_s)):
            began_at_s = time.thread_time()
            _check_all(engines)
            took_s = time.thread_time() - began_at_s

    thread = threading.Thread(target=repeat, name="providers", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()


def _check_all(engines: Mapping[str, Engine]) -> None:
    for engine in list(engines.values()):
        engine.check()
