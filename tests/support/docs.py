"""Reads the security page, and runs the examples."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
EXAMPLE_TIMEOUT_S = 110


def read_security_units() -> list[str]:
    """The sentences, table rows and code blocks of the security page.

    Headings, stars and the targets of links are left out.
    """
    text = (
        (ROOT / "docs" / "reference" / "security.md")
        .read_text()
        .partition("## Report a vulnerability")[0]
    )
    text = re.sub(r"^#.*|^\|.*\n\|-.*|\*\*", "", text, flags=re.MULTILINE)
    text = re.sub(r"\[([^]]+)]\([^)]+\)", r"\1", text)
    units = []
    for block in re.split(r"\n\n|\n- |\n(?=\|)|```", text):
        line = " ".join(block.split()).removeprefix("- ")
        units += [line] if line.startswith("|") else re.split(r"(?<=[.!?]) ", line)
    return list(filter(None, units))


def run_example(name: str, *arguments: str) -> str:
    """Run a script of examples/, and return what it prints."""
    command = [sys.executable, str(ROOT / "examples" / f"{name}.py"), *arguments]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(
            command,
            cwd=folder,
            capture_output=True,
            text=True,
            timeout=EXAMPLE_TIMEOUT_S,
            env=environment,
            check=False,
        )

    assert done.returncode == 0, done.stderr
    return done.stdout
