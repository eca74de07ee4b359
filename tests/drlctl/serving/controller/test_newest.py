"""Tests of the memory for bundles that were in use."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.errors import InvalidBundle
from drlctl.serving.controller.newest import check_newest, remember
from tests.agents.learned.test_signature import dated


def test_an_older_bundle_does_not_come_back_after_a_restart(tmp_path: Path) -> None:
    """Unless it is accepted, which makes it the newest."""
    check_newest(tmp_path, dated(2020))
    remember(tmp_path, dated(2026))
    check_newest(tmp_path, dated(2026))
    with pytest.raises(InvalidBundle, match="--older"):
        check_newest(tmp_path, dated(2025))
    remember(tmp_path, dated(2025))
    check_newest(tmp_path, dated(2025))
