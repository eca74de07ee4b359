"""Fixtures with bundles and running daemons."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

import pytest
from typer.testing import CliRunner

from drlctl.agents.learned.bundle import save_bundle
from drlctl.cli import app
from tests.drlctl.bundles import make_bundle
from tests.drlctl.processes import Asker, DaemonProcess, asker, daemon


@pytest.fixture
def bundle_path(tmp_path: Path) -> Path:
    """Folder of a valid bundle."""
    save_bundle(make_bundle(), tmp_path / "bundle")
    return tmp_path / "bundle"


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DaemonProcess]:
    """A daemon for all tests of a module that change nothing but its counters."""
    path = tmp_path_factory.mktemp("shared") / "bundle"
    save_bundle(make_bundle(), path)
    with daemon(path.with_name("site"), path) as process:
        yield process


@pytest.fixture
def peer(shared: DaemonProcess) -> Iterator[Asker]:
    """A client of the shared daemon."""
    with asker(shared.address, shared.keys) as client:
        yield client


@pytest.fixture
def running(bundle_path: Path) -> Iterator[DaemonProcess]:
    """A daemon for a single test."""
    with daemon(bundle_path.with_name("site"), bundle_path) as process:
        yield process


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
        done = CliRunner().invoke(app, list(arguments))
        return subprocess.CompletedProcess(arguments, done.exit_code, done.stdout, done.stderr)

    yield run
    signal.signal(signal.SIGTERM, handler)
    for name in {name for name in set(sys.modules) - before if name.startswith("own_")}:
        del sys.modules[name]
