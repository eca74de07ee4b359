"""Fixtures with bundles and running daemons."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from drlctl.agents.learned.bundle import save_bundle
from tests.support.live.browser import browser
from tests.support.live.cli import run_here
from tests.support.live.own_models import empty_host
from tests.support.live.processes import Asker, DaemonProcess, asker, daemon
from tests.support.live.raw_http import certificate
from tests.support.models.versions import versions
from tests.support.policies.bundles import make_bundle

__all__ = ["browser", "certificate", "empty_host", "run_here", "versions"]
"""Fixtures from tests/support."""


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
