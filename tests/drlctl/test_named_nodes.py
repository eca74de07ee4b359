"""Commands that cannot use a scenario's named nodes say so before they start any."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.live.cli import RunHere

SITE = (
    'extends = "calm"\n[topology.devices.camera]\ncount = 2\nedges = ["rack"]\n'
    "[topology.edges.rack]\n[topology.edges.pi]\n"
)


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("study techniques site.toml", "names camera, rack, pi"),
        ("study levels site.toml", "names camera, rack, pi"),
        ("fit site.toml --clients 3", "names 2 devices"),
        ("fit site.toml --clients 2", "pi is no device's home edge"),
    ],
)
def test_named_nodes_are_not_ignored(
    run_here: RunHere, tmp_path: Path, arguments: str, reason: str
) -> None:
    (tmp_path / "site.toml").write_text(SITE, encoding="utf-8")
    assert reason in " ".join(run_here(*arguments.split(), cwd=tmp_path).stderr.split())
