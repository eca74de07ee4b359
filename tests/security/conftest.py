"""A site without sockets."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.site.virtual_site import VirtualSite


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VirtualSite]:
    """It has a release, the edge `box` and the device `pi`."""
    made = VirtualSite(tmp_path, random.Random(0), monkeypatch)
    made.release()
    made.start_controller()
    made.join("box", "edge")
    made.join("pi", "device")
    made.pass_time(1)
    yield made
    made.kill_controller()
