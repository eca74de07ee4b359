"""The code of earlier releases, from the Git history."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
OLDEST = "0.3.0"
"""The first release whose stopped sites open in every later one."""
PREVIOUS = "0.4.0"
"""The release whose machines must work with those of this version."""
COMMITS = {OLDEST: "10375707", PREVIOUS: "e377cbbf"}
PROVIDE_MEMFD = """
import ctypes, os
os.memfd_create = lambda name: ctypes.CDLL(None).memfd_create(name.encode(), 0)
"""
"""Those releases need this function, which portable builds of Python lack."""


def check_out(version: str, parent: Path) -> Path:
    """A new folder in `parent` with the release, for PYTHONPATH. Skips the test without it."""
    commit = COMMITS[version]
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", commit], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"needs commit {commit} in the Git history")

    folder = parent / version
    folder.mkdir()
    subprocess.run(["tar", "-xC", folder], input=archive.stdout, check=True)
    (folder / "sitecustomize.py").write_text(PROVIDE_MEMFD)
    return folder
