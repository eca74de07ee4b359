"""Linux's files about a host, and a marker for tests that need them."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

linux = pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux has the lowest scheduling class"
)


def make_system(folder: Path, membership: str, files: dict[str, str]) -> Path:
    """A root folder with this process's groups and files below /sys/fs/cgroup."""
    for name, text in {
        "proc/self/cgroup": membership,
        **{f"sys/fs/cgroup/{name}": text for name, text in files.items()},
    }.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text + "\n")
    return folder
