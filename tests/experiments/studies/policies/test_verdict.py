"""Tests of the demo's last screen."""

from __future__ import annotations

import io

import msgspec
import pytest

from drlctl.experiments.output.report import Report, Section
from drlctl.experiments.output.terminal import print_report
from drlctl.experiments.results.columns import tabulate_arms
from drlctl.experiments.running.evaluate import EpisodeFailure
from drlctl.experiments.running.sim_to_live import compare_sim_to_live
from drlctl.experiments.studies.policies.verdict import RIVALS, make_verdict_blocks
from tests.experiments.studies.policies.test_summarise import NOISE, summary_of, three_seeds


def screen(rule_factor: float, failures: tuple[EpisodeFailure, ...] = (), in_time: float | None = 0.99) -> list[str]:
    """The lines of the verdict if the best rule costs so many times as much as the learned policy, and all others four times."""
    learned = three_seeds("learned", NOISE, simulated_latency_s=0.12, simulated_status="ok")
    rule = three_seeds("queue-price-tuned", [rule_factor * cost for cost in NOISE])
    others = [three_seeds(name, [4 * cost for cost in NOISE]) for name in (*RIVALS, "neurosurgeon-extended", "random")]
    gap = compare_sim_to_live([*learned, *rule], tabulate_arms(three_seeds("learned", [0.9 * cost for cost in NOISE]) + rule))
    summary = msgspec.structs.replace(summary_of(learned, rule, *others), sim_to_live=gap)
    stream = io.StringIO()
    print_report(Report("", [Section("", make_verdict_blocks(summary, summary_of(learned, rule, failures=failures), in_time))]), stream)
    return stream.getvalue().splitlines()


def test_it_fits_a_screen(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also with a disturbed live run there is room for the next command.  It has the goal, the simulator's error and the emulation."""
    monkeypatch.setenv("COLUMNS", "80")
    lines = screen(1.25, (EpisodeFailure(policy="learned", seed=4, error="died"),))
    assert len(lines) <= 22
    assert max(map(len, lines)) <= 80
    text = " ".join(" ".join(lines).split())
    assert "never offload device-only 100.00% 100.0% 0 4.200 met" in text
    assert "LIVE queue-price-tuned" in text
    assert "latencies 20% off, costs -10% to +0%. That is far off" in text
    assert "The live run had failed episodes" in text
    assert "EMULATED: device, uplink." in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule_factor", "words"),
    [(1.25, "The agent wins: queue-price-tuned costs +25.0%"), (1.0, "A tie: queue-price-tuned"), (0.8, "The agent loses: queue")],
)
def test_it_claims_only_what_the_intervals_show(rule_factor: float, words: str) -> None:
    """A tie and a loss are called so."""
    assert any(words in line for line in screen(rule_factor))


@pytest.mark.parametrize("columns", ["40", "80"])
def test_a_scenario_needs_no_goal(columns: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", columns)
    assert "The agent wins" in " ".join(screen(1.25, in_time=None))
