"""drlctl's command line, which counts the Python calls of all its threads.

SIGUSR1 writes the calls since the previous signal, by source file, to the file $CALLS.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from collections import defaultdict
from pathlib import Path
from types import FrameType

from drlctl.__main__ import main

calls: defaultdict[str, int] = defaultdict(int)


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
    signal.signal(signal.SIGUSR1, report)
    threading.setprofile(count)
    main()
