"""The comparison of policies on the terminal."""

from __future__ import annotations

import io

import msgspec
import pytest

from drlctl.experiments.studies.policies.conclusions import conclude
from drlctl.experiments.studies.policies.summarise import summarise
from drlctl.experiments.studies.policies.table import DIFFERENCE, MAX_LOSSES, comparison_grid, print_summary
from tests.experiments.studies.policies.test_summarise import DEARER, INFO, NOISE, summary_of, three_seeds
from tests.experiments.worlds import toy_scenario

SUMMARY = summary_of(three_seeds("learned", NOISE), three_seeds("greedy", DEARER))


@pytest.mark.parametrize("columns", [80, 120])
def test_the_table_fits_and_begins_with_the_cost(columns: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Cheapest policy first, what is emulated above, the conclusion below."""
    monkeypatch.setenv("COLUMNS", str(columns))
    stream = io.StringIO()
    print_summary(SUMMARY, stream)
    text = stream.getvalue()
    lines = text.splitlines()
    header = next(index for index, line in enumerate(lines) if line.startswith("policy"))
    assert lines[header].split()[:2] == ["policy", "cost"]
    assert lines[header + 1].split()[:2] == ["learned", "1.050"]
    assert lines[header + 2].startswith("greedy")
    assert all(len(line) <= columns for line in lines[header - 1 : header + 3])
    assert ("more columns with --wide: energy mJ" in text) == (columns == 80)
    assert "device: EMULATED" in text
    assert "learned beats" in text


def test_unknown_figures_are_empty_cells() -> None:
    """Unknown figures are empty cells, not 0."""
    grid = comparison_grid(summary_of(three_seeds("greedy", NOISE, correct=None)))
    row = dict(zip(grid.header, grid.rows[0], strict=True))
    assert row["accuracy"] == row["decide us"] == row[DIFFERENCE] == ""
    assert grid.emphasised is None


def test_few_points_against_the_learned_policy_are_printed() -> None:
    """The terminal has the first ones and the number of the others, which are in the report."""
    others = [three_seeds(name, NOISE, latency_s=0.01, energy_joules=0.001, link_bytes=(1, 1)) for name in ("greedy", "edge-only")]
    summary = summary_of(three_seeds("learned", DEARER, latency_s=0.2, energy_joules=0.5, link_bytes=(900, 900)), *others)
    stream = io.StringIO()
    print_summary(summary, stream)
    lines = [line for line in stream.getvalue().splitlines() if line.startswith("  but: ")]
    losses = conclude(summary).losses
    assert len(losses) > MAX_LOSSES
    assert lines == [f"  but: {line}" for line in losses[:MAX_LOSSES]]
    assert f"  {len(losses) - MAX_LOSSES} more such points are in the report" in stream.getvalue()


def test_the_difference_to_a_reference_is_explained() -> None:
    """Each row has its cost minus the reference's, whose own cell is empty."""
    records = [*three_seeds("greedy", NOISE), *three_seeds("edge-only", DEARER)]
    summary = summarise(msgspec.structs.replace(INFO, reference="greedy"), toy_scenario(), records)
    grid = comparison_grid(summary)
    assert [row[grid.header.index(DIFFERENCE)] for row in grid.rows] == ["", "+19.0%"]
    stream = io.StringIO()
    print_summary(summary, stream)
    assert "difference: cost of the policy in the row compared with that of greedy" in stream.getvalue()
