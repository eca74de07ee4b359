"""Tables of measurements on the command line."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.live.cli import RunHere

TABLE = "tier,block,seconds,bytes\n,0,,1000\ndevice,1,0.1,8\nedge,1,0.02,8\n"


@pytest.mark.slow
def test_a_profile_from_a_table(run_here: RunHere, tmp_path: Path) -> None:
    (tmp_path / "net.csv").write_text(TABLE, encoding="utf-8")
    done = run_here("profile", "--from", "net.csv", "phone", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "100.0     20.0         -    100.0%" in done.stdout
    live = run_here("evaluate", "calm", "--profile", "profiles/phone.json", cwd=tmp_path)
    assert (live.returncode, "'phone' is only a table of measurements" in live.stderr) == (65, True)
