"""drlctl's command line with a slow model, which counts the Python calls of all its threads.

SIGUSR1 writes the calls since the previous signal, by source file, to the file $CALLS.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections import defaultdict
from pathlib import Path
from types import FrameType
from typing import Any

from drlctl.__main__ import main
from drlctl.runtime.inference.engine import Engine

MODEL_S = 0.05 if "edge" in sys.argv else 0.3
"""The time that is added to each run of the model.

The edge is slowed too, because the time of a tiny model scatters, and each new speed makes the
device refit its policy.
"""
calls: defaultdict[str, int] = defaultdict(int)
run_quickly = Engine.run


def run_slowly(*arguments: Any) -> Any:
    time.sleep(MODEL_S)
    return run_quickly(*arguments)


def count(frame: FrameType, event: str, _argument: object) -> None:
    if event == "call":
        calls[frame.f_code.co_filename] += 1


def report(*_: object) -> None:
    text = json.dumps(dict(calls))
    draft = Path(os.environ["CALLS"] + ".new")
    draft.write_text(text)
    calls.clear()
    draft.rename(os.environ["CALLS"])
    sys.setprofile(count)  # not earlier, because it would slow the start down


if __name__ == "__main__":
    Engine.run = run_slowly
    signal.signal(signal.SIGUSR1, report)
    threading.setprofile(count)
    main()
