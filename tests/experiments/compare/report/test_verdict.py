"""Tests of the demo's last screen."""

from __future__ import annotations

import io

import msgspec
import pytest

from drlctl.experiments.compare.evaluate import EpisodeFailure
from drlctl.experiments.compare.report.verdict import make_verdict_blocks
from drlctl.experiments.compare.sim_to_live import compare_sim_to_live
from drlctl.experiments.results.columns import tabulate_arms
from drlctl.runtime.console.report import Report, Section
from drlctl.runtime.console.terminal import print_report
from tests.support.experiments.summaries import NOISE, summary_of, three_seeds


def test_the_tables_fit_a_screen_and_the_conditions_follow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    learned = three_seeds("learned", NOISE)
    learned[:3] = [
        msgspec.structs.replace(record, latency_s=2.0, correct=False) for record in learned[:3]
    ]
    baseline = three_seeds("neurosurgeon-extended", [2 * cost for cost in NOISE])
    gap = compare_sim_to_live(
        learned, tabulate_arms(three_seeds("learned", [0.9 * cost for cost in NOISE]))
    )
    live = summary_of(learned, failures=(EpisodeFailure(policy="greedy", seed=4, error="died"),))
    blocks = make_verdict_blocks(
        summary_of(learned, baseline), msgspec.structs.replace(live, sim_to_live=gap)
    )
    stream = io.StringIO()
    print_report(Report("", [Section("", blocks)]), stream)
    text = " ".join(stream.getvalue().split())
    assert (
        text.count(
            "on time p50 ms p99 ms accuracy kB sent cost learned 97.5% 100 >SLO 97.5% 0 1.050"
        )
        == 2
    )
    assert "live cost: -10%" in text
    assert "neurosurgeon-extended 100.0% 100 100 100.0%" in text
    assert live.policies["learned"].latency_p99_s is None
    assert "The live run had failed episodes" in text
    assert "Emulated speeds: device, uplink." in text
