"""The comparison of policies on the terminal."""

from __future__ import annotations

import io

import pytest

from drlctl.envs.scenario import load_scenario
from drlctl.experiments.compare.report.report import make_policies_report
from drlctl.experiments.compare.report.summary import Summary
from drlctl.experiments.compare.report.tables import make_policies_grid
from drlctl.runtime.console.terminal import print_report
from tests.support.experiments.summaries import COSTLIER, NOISE, summary_of, three_seeds

SUMMARY = summary_of(three_seeds("learned", NOISE), three_seeds("greedy", COSTLIER))


def printed(summary: Summary) -> str:
    """What the terminal shows."""
    stream = io.StringIO()
    print_report(make_policies_report(summary, load_scenario("calm")), stream)
    return stream.getvalue()


@pytest.mark.parametrize("columns", [80, 120])
def test_the_table_fits_and_begins_with_the_cost(
    columns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cheapest policy first, what is emulated above, the conclusion below."""
    monkeypatch.setenv("COLUMNS", str(columns))
    text = printed(SUMMARY)
    lines = text.splitlines()
    header = next(index for index, line in enumerate(lines) if line.startswith("policy"))
    assert lines[header].split()[:2] == ["policy", "cost"]
    assert lines[header + 1].split()[:2] == ["learned", "1.050"]
    assert lines[header + 2].startswith("greedy")
    assert all(len(line) <= columns for line in lines[header - 1 : header + 3])
    assert "missed" in lines[header]
    assert ("energy" in lines[header - 1] + lines[header]) == (columns == 120)
    assert "device: EMULATED" in text
    assert "learned beats" in text


def test_unknown_figures_are_not_shown_as_0() -> None:
    """Their cells are empty, and a column of such cells is left out."""
    grid = make_policies_grid(
        summary_of(three_seeds("greedy", NOISE, correct=None), three_seeds("edgent", COSTLIER))
    )
    assert grid.get_column(grid.header.index("accuracy")) == ["", "100.0%"]
    assert {"decide us", "difference"}.isdisjoint(grid.header)
    assert grid.emphasised is None


def test_the_difference_to_a_reference_is_explained() -> None:
    """Each row has its cost minus the reference's, whose own cell is empty."""
    summary = summary_of(
        three_seeds("greedy", NOISE), three_seeds("edge-only", COSTLIER), reference="greedy"
    )
    grid = make_policies_grid(summary)
    assert grid.get_column(grid.header.index("difference")) == ["", "+19.0%"]
    assert "difference: cost of the policy in the row compared with that of greedy" in printed(
        summary
    )


def test_only_the_lowest_cost_is_marked_as_the_best() -> None:
    marked = {str(name): cost.best for name, cost, *_ in make_policies_grid(SUMMARY).rows}
    assert marked == {"learned": True, "greedy": False}
