"""Runs the command line inside the test's process."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

import pytest
from typer.testing import CliRunner, Result

from drlctl.cli import narrow_app


def invoke_cli(*arguments: object, typed: str | None = None) -> Result:
    """Run `drlctl ARGUMENTS...` in this process, with `typed` as its standard input."""
    words = list(map(str, arguments))
    return CliRunner().invoke(narrow_app(words), words, input=typed)


class RunHere(Protocol):
    """Runs `drlctl ARGUMENTS...` in this process, which is much faster than a new one."""

    def __call__(
        self, *arguments: str, cwd: Path, env: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]: ...


@pytest.fixture
def run_here(monkeypatch: pytest.MonkeyPatch) -> Iterator[RunHere]:
    before, handler = set(sys.modules), signal.getsignal(signal.SIGTERM)

    def run(
        *arguments: str, cwd: Path, env: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        monkeypatch.chdir(cwd)
        monkeypatch.setattr(sys, "path", [*sys.path])
        for name, value in (env or {}).items():
            monkeypatch.setenv(name, value)
        done = invoke_cli(*arguments)
        return subprocess.CompletedProcess(arguments, done.exit_code, done.stdout, done.stderr)

    yield run
    signal.signal(signal.SIGTERM, handler)
    for name in {name for name in set(sys.modules) - before if name.startswith("own_")}:
        del sys.modules[name]
