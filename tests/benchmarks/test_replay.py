"""Replays of papers: a hand-computed one, errors in its file, and the shipped ones where their
tables are.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.policies.replay.__main__ import main
from benchmarks.policies.replay.play import PlayedExperiment, play
from benchmarks.policies.replay.report import grid, verdicts
from benchmarks.policies.replay.settings import (
    DecisionConfig,
    RowConfig,
    load_replay,
    shipped_replays,
)
from drlctl.agents.heuristics import HEURISTICS
from drlctl.runtime.errors import InvalidConfig, InvalidTable

TABLE = """\
tier,block,seconds,bytes,variant,accuracy,joules
,0,,1000,,,
device,1,0.1,8,fp32,0.9,1
edge,1,0.02,8,fp32,0.9,5
device,1,0.04,8,small,0.7,0.5
edge,1,0.01,8,small,0.7,4
"""
LINKS = "link,mbit\nwifi,0.8\n3g,0.1\n"
CHOSEN = "request,where,limit ms\n1,1,200\n2,0,60\n"
REPLAY = """
title = "A small network"
paper = "Somebody, Table 1"
tables_from = "https://example.org/tables"

[scenario.topology.uplink]
delay_s = 0.01
[scenario.topology.uplink.rate]
kind = "constant"
bytes_per_s = { file = "links.csv", column = "mbit", where = { link = "wifi" }, scale = 125_000 }
[scenario.objective]
latency_per_s = 1.0

[[experiments]]
name = "on wifi"
compare = ["speed_up", "accuracy", "energy_joules", "missed"]
tables = [{ file = "net.csv" }]
deadlines_s = { file = "chosen.csv", column = "limit ms", scale = 0.001 }
as_accurate_as = "device"
rows = [
  { name = "device", decision = { cuts = [1, 1] } },
  { name = "theirs", own = true, published = { speed_up = 1.3 }, \
decision = { file = "chosen.csv", cuts = ["{where}", 1] } },
  { name = "rival", published = { speed_up = 1.1 } },
]
"""


def write(folder: Path, replay: str = REPLAY) -> Path:
    """A folder with a replay and its tables."""
    for name, text in {
        "net.csv": TABLE,
        "links.csv": LINKS,
        "chosen.csv": CHOSEN,
        "replay.toml": replay,
    }.items():
        (folder / name).write_text(text, encoding="utf-8")
    return folder


def played(path: Path) -> PlayedExperiment:
    """The first experiment of a folder."""
    folder = load_replay(path)
    return play(folder, folder.replay.experiments[0], HEURISTICS)


def test_a_replay_computed_by_hand(tmp_path: Path) -> None:
    """100 ms on the device.

    On the edge: 10 ms to send 1,000 bytes at 0.8 Mbit/s, two delays of 10 ms, and 20 ms to compute.
    """
    result = played(write(tmp_path))
    device, theirs, rival, greedy = result.rows
    assert device.simulated == pytest.approx(
        {"speed_up": 1, "accuracy": 0.9, "energy_joules": 1, "missed": 1}, rel=1e-6
    )
    assert theirs.simulated == pytest.approx(
        {"speed_up": 100 / 75, "accuracy": 0.9, "energy_joules": 3, "missed": 0}, rel=1e-3
    )
    assert greedy.simulated == pytest.approx(
        {"speed_up": 2, "accuracy": 0.9, "energy_joules": 5, "missed": 0}, rel=1e-3
    )
    assert (rival.simulated, greedy.decision) == ({}, "edge 1-1, variant fp32")
    assert grid(result).header == (
        result.name,
        "speed-up, published",
        "speed-up",
        "accuracy",
        "energy",
        "missed deadlines",
        "runs",
    )
    assert verdicts(result)[0].startswith(
        "on wifi: greedy is 50% ahead of theirs: speed-up 2.00 against 1.33 (published: 1.30),"
        " accuracy"
    )


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("own = true, ", "", "one row of 'on wifi' must have own = true"),
        ('"speed_up", ', '"speedup", ', r"unknown measure 'speedup'; did you mean 'speed_up'\?"),
        (
            "cuts = [1, 1]",
            "cuts = [1, 1], variant = 'int8'",
            r"the tables do not have the decision with cuts 1, 1.* variants fp32, small",
        ),
        ("cuts = [1, 1]", "cut = [1, 1]", r"unknown field `cut`.*did you mean 'cuts'\?"),
        (
            'where = { link = "wifi" }, ',
            "",
            r"scenario.topology.uplink.rate.bytes_per_s: .*choose one with `where`",
        ),
        ("delay_s = 0.01", "delay = 0.01", r"scenario of 'on wifi'.*unknown field `delay`"),
        (
            'as_accurate_as = "device"',
            "min_accuracy = 0.95",
            r"no decision has an accuracy of 95.0%; the best is 90.0%",
        ),
    ],
)
def test_mistakes_are_explained(tmp_path: Path, old: str, new: str, message: str) -> None:
    assert old in REPLAY
    with pytest.raises(InvalidConfig, match=message):
        played(write(tmp_path, REPLAY.replace(old, new)))


def test_missing_tables_have_an_address(tmp_path: Path) -> None:
    write(tmp_path, REPLAY.replace('"net.csv"', '"elsewhere.csv"'))
    with pytest.raises(
        InvalidTable,
        match=(
            r"needs the table elsewhere.csv: pass their folder with"
            r" --tables.*https://example.org/tables"
        ),
    ):
        played(tmp_path)


@pytest.mark.slow
def test_a_run_is_written_and_shown_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(write(tmp_path, REPLAY))
    monkeypatch.setattr("sys.argv", ["replay", ".", "--policy", "queue-price"])
    main()
    printed = capsys.readouterr().out
    (run,) = Path("runs").iterdir()
    assert "queue-price is" in (run / "report.html").read_text(encoding="utf-8")
    monkeypatch.setattr("sys.argv", ["replay", str(run)])
    main()
    assert capsys.readouterr().out == printed


def test_requests_that_meet_have_to_wait(tmp_path: Path) -> None:
    """With a load in the scenario, all requests are in one episode."""
    load = (
        "[scenario.workload]\nrate_per_s = 1000.0\nburst_rate_per_s = 1000.0\nnum_requests = 10\n"
        "[[experiments]]"
    )
    device = played(
        write(
            tmp_path, REPLAY.replace("[[experiments]]", load).replace('"missed"]', '"latency_ms"]')
        )
    ).rows[0]
    assert device.simulated["latency_ms"] > 500  # the mean of 100, 200, ... 1,000 ms


@pytest.mark.parametrize("name", shipped_replays())
def test_shipped_replays_are_valid(name: str) -> None:
    assert load_replay(name).replay.assumptions


@pytest.mark.parametrize(
    ("cut", "slowest_s", "latency_s"),
    [(1, 0.5, 0.8), (2, 0.4, 0.9), (3, 0.6, 0.75)],
    ids=["edge", "link", "device"],
)
def test_the_slowest_part_of_a_pipeline_sets_its_throughput(
    tmp_path: Path, cut: int, slowest_s: float, latency_s: float
) -> None:
    """With the shipped settings of SplitRL, and a table of its form."""
    head = (
        "Model name,Split point,Partition 1 exec time (s),Partition 2 exec time (s),Network"
        " Transfer Time (s)"
    )
    (tmp_path / "lookup_table_1_pi_to_pi.csv").write_text(
        f"{head}\nAlexNet,1,.1,.5,.2\nAlexNet,2,.2,.3,.4\nAlexNet,3,.6,.1,.05\n", "utf-8"
    )
    folder = load_replay("splitrl", tmp_path)
    row = RowConfig(name="one", own=True, decision=DecisionConfig(cuts=(cut, 4)))
    experiment = replace(
        folder.replay.experiments[0],
        rows=(row,),
        policies=(),
        scenario={"workload": {"num_requests": 5}},
    )
    expected = {"throughput_per_s": 1 / slowest_s, "latency_ms": 1e3 * latency_s}
    assert play(folder, experiment, HEURISTICS).rows[0].simulated == pytest.approx(
        expected, rel=0.002
    )
