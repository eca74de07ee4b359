"""A description of this host's processor, for profiles and bundles."""

from __future__ import annotations

import platform
import re
from pathlib import Path

from drlctl.runtime.host.limits import SYSTEM, usable_processors


def describe_processor(system: Path = SYSTEM) -> str:
    """Name of the board or processor, and the cores that this process may use: `Raspberry Pi 4 Model B, 4 cores`."""
    try:
        text = (system / "proc/cpuinfo").read_text(encoding="utf-8", errors="replace")
    except OSError:
        text = ""
    names = re.findall(r"^(?:model name|Model)\s*: *(.+)$", text, re.MULTILINE)  # the board comes last
    cores = usable_processors()
    return f"{names[-1] if names else platform.machine()}, {cores:.3g} core{'' if cores == 1 else 's'}"
