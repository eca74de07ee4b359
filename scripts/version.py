"""The version of a build.

It is `__version__` of drlctl. Between two releases it also has the commit, as in
0.2.0.dev0+g2747faa6.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[1]
ARCHIVED_COMMIT = "$Format:%H$"
"""`git archive` replaces this text by the commit, because .gitattributes asks for it."""


def build_version() -> str:
    """The version for the package's metadata.

    Hatchling calls this, except in an sdist, which has the result.
    """
    (declared,) = re.findall(
        r'^__version__ = "(.+)"$',
        (ROOT / "drlctl" / "__init__.py").read_text(encoding="utf-8"),
        re.MULTILINE,
    )
    commit = _commit()
    return f"{declared}+g{commit[:8]}" if commit and ".dev" in declared else declared


def _commit() -> str:
    """The commit of an archive or a clone; empty if it is unknown."""
    if not ARCHIVED_COMMIT.startswith("$"):
        return ARCHIVED_COMMIT
    command = ["git", "--git-dir", str(ROOT / ".git"), "rev-parse", "--verify", "--quiet", "HEAD"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except FileNotFoundError:  # git is not installed
        return ""
