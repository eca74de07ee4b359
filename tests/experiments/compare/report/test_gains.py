"""Tests of the comparison with and without drlctl: its rows, its table and its picture."""

from __future__ import annotations

import io

import pytest
from matplotlib.colors import to_hex
from msgspec.structs import replace

from drlctl.envs.scenario import load_scenario
from drlctl.experiments.compare.report.figures.data import PlotData
from drlctl.experiments.compare.report.figures.gains import DEGRADED, EXACT, MISSED, draw_gains
from drlctl.experiments.compare.report.gains import report_gains
from drlctl.experiments.results.records import Record
from drlctl.runtime.console.report import Report, Section
from drlctl.runtime.console.terminal import print_report
from drlctl.runtime.messages import Pin
from tests.support.experiments.summaries import summary_of, three_seeds
from tests.support.experiments.toy_system import SPLIT

COSTS = [1.0] * 4


def make_mixed(policy: str) -> list[Record]:
    """In each episode: exact, degraded and wrong, correct but late, and lost."""
    changes = [
        {},
        {"losses": "int8", "correct": False},
        {"status": "late", "latency_s": 2.0},
        {"status": "peer_lost", "correct": None},
    ]
    return [
        replace(record, arrival_s=10.0 * record.request_id, **changes[record.request_id])
        for record in three_seeds(policy, COSTS)
    ]


def test_the_table_has_the_better_server_and_counts_late_predictions_as_wrong() -> None:
    pinned = replace(SPLIT, pin=Pin(backup=("int8", 1), timeout_s=0.25))
    summary = summary_of(
        make_mixed("learned"),
        make_mixed("edge-only"),
        three_seeds("cloud-only", COSTS),
        three_seeds("timeout-fallback", COSTS, decision=pinned),
    )
    stream = io.StringIO()
    print_report(Report("", [Section("", report_gains(summary))]), stream)
    text = " ".join(stream.getvalue().split())
    assert text.startswith(
        "LIVE, 3 episodes on time and correct policy server only 100.0% 100.0% cloud-only drlctl"
        " 50.0% 25.0% learned hand-written fallback 100.0% 100.0% int8 x1 after 250 ms"
    )
    assert text.endswith(": device only, small model only.")


def test_there_is_no_comparison_without_drlctl_or_without_a_rival() -> None:
    for names in (("greedy", "edge-only", "device-only"), ("learned", "greedy")):
        assert not summary_of(*map(make_mixed, names)).with_and_without


@pytest.mark.slow
def test_the_picture_colours_each_request_and_names_the_states_of_the_link() -> None:
    groups = [make_mixed("learned"), three_seeds("device-only", COSTS)]
    data = PlotData(summary=summary_of(*groups), scenario=load_scenario("camera"), traces={})
    bars, columns = draw_gains(data, [record for group in groups for record in group]).axes
    colours = [list(map(to_hex, row.get_facecolor())) for row in bars.collections]
    assert colours == [[EXACT] * 4, [EXACT, DEGRADED, MISSED, MISSED]]
    names = {text.get_text(): text.get_position()[0] for text in bars.texts if text.get_text()}
    assert names == pytest.approx({"weak link": 9.2, "outage": 21.2}, abs=0.1)
    assert [text.get_text() for text in columns.texts][2:4] == ["50.0%", "25.0%"]
