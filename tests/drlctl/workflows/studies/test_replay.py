"""Tables of measurements and replays on the command line."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.drlctl.conftest import RunHere

TABLE = "tier,block,seconds,bytes\n,0,,1000\ndevice,1,0.1,8\nedge,1,0.02,8\n"
REPLAY = """
title = "A small network"
paper = "Somebody"
tables_from = "https://example.org"
scenario.topology.uplink.delay_s = 0.01
scenario.workload.num_requests = 3
[[experiments]]
name = "one"
compare = ["latency_ms"]
tables = [{ file = "net.csv" }]
rows = [{ name = "device", own = true, decision = { cuts = [1, 1] } }]
"""


@pytest.mark.slow
def test_a_profile_from_a_table(run_here: RunHere, tmp_path: Path) -> None:
    (tmp_path / "net.csv").write_text(TABLE, encoding="utf-8")
    done = run_here("profile", "--from", "net.csv", "--model", "phone", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "100.0     20.0         -    100.0%" in done.stdout
    live = run_here("up", "calm", "--profile", "profiles/phone.json", cwd=tmp_path)
    assert (live.returncode, "'phone' is only a table of measurements" in live.stderr) == (65, True)


@pytest.mark.slow
def test_a_replay(run_here: RunHere, tmp_path: Path) -> None:
    for name, text in {"net.csv": TABLE, "replay.toml": REPLAY}.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    done = run_here("study", "replay", ".", "--policy", "queue-price", "--name", "paper", "--json", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert [row["name"] for row in json.loads(done.stdout)[0]["rows"]] == ["device", "greedy", "queue-price"]
    assert run_here("report", "runs/paper", "--json", cwd=tmp_path).stdout == done.stdout
    assert "greedy is" in (tmp_path / "runs" / "paper" / "report.html").read_text(encoding="utf-8")
    assert "PORTEND" in run_here("study", "replay", cwd=tmp_path).stdout
    missing = run_here("study", "replay", "portend", cwd=tmp_path)
    assert (missing.returncode, "https://github.com/" in missing.stderr) == (65, True)
