"""Benchmarks save their tables with the commit, and the documentation shows the published ones."""

from __future__ import annotations

import math
import re
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest

from benchmarks.tables import (
    PUBLISHED,
    Cell,
    Interval,
    Margin,
    Recorder,
    Share,
    Table,
    format_cell,
    read_table,
)
from docs.generate.excerpts import Excerpt, Figure
from docs.generate.results import (
    BLOCK,
    DOCS,
    START,
    describe_provenance,
    fill_tables,
    find_pages_with_tables,
)


def test_the_pages_show_exactly_the_published_tables() -> None:
    shown = set()
    for page in find_pages_with_tables():
        text = page.read_text(encoding="utf-8")
        assert text == fill_tables(text), f"run `python -m docs.generate` and commit {page.name}"
        shown.update(*map(str.split, START.findall(text)))
    assert shown == {path.stem for path in PUBLISHED.glob("*.json")}


def test_the_results_page_has_no_hand_written_table_of_results() -> None:
    results, _inputs = (DOCS / "evaluate/results.md").read_text(encoding="utf-8").split("## Inputs")
    assert re.findall(r"^\|.*", BLOCK.sub("", results), re.MULTILINE) == []


@pytest.mark.parametrize(
    ("cell", "spec", "text"),
    [
        (1.26, "+.1f", "+1.3"),
        (-0.04, "+.1f", "0.0"),
        (57, "+.1f", "+57"),
        (0.963, ".1%", "96.3%"),
        (Margin(2.9, 4.7), "+.1f", "+2.9 ±4.7"),
        (Interval(-0.5, -2.0, 1.0), "+.1f", "-0.5 (-2.0 to +1.0)"),
        (Share(191, 200), "", "191 of 200"),
        ("a |\nb", ".1f", r"a \| b"),
        (None, ".1f", ""),
    ],
)
def test_the_text_of_a_cell(cell: Cell, spec: str, text: str) -> None:
    assert format_cell(cell, spec) == text


def test_a_run_saves_what_it_prints_in_a_folder_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    columns = {"mean": ".1f", "close": "", "worst": ".1f"}
    for mean in (1.26, 2.0):
        table = Recorder().start_table("costs", "Costs", columns)
        table.add(np.float64(mean), Share(np.int64(3), 4), math.inf)

    first, _second = sorted(tmp_path.glob("runs/benchmarks/*/costs.json"))
    assert read_table(first).rows == [[1.26, Share(3, 4), "inf"]]

    markdown = "Costs:\n\n| mean | close | worst |\n|---|---|---|\n| 1.3 | 3 of 4 | inf |\n"
    assert markdown in capsys.readouterr().out
    page = fill_tables("Before\n<!-- table: costs -->\nstale\n<!-- end -->\nAfter", first.parent)
    assert page.startswith(f"Before\n<!-- table: costs -->\n\n{markdown}")
    assert page.endswith("<!-- end -->\nAfter")
    assert "stale" not in page


def test_the_figures_of_several_benchmarks_are_shown_as_one_table(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    recorder = Recorder()
    recorder.save_figures("one", "Crashes", {"lost": 0, "late, %": 1.26})
    recorder.save_figures("two", "Rounds", {"missed": Share(1, 9)})
    (folder,) = tmp_path.glob("runs/benchmarks/*")

    page = fill_tables("<!-- table: one two -->\n<!-- end -->", folder)

    assert "| Crashes | lost | 0 |\n|  | late, % | 1.3 |\n| Rounds | missed | 1 of 9 |\n" in page
    assert re.findall(r"^- \*(\w+)\. Measured ", page, re.MULTILINE) == ["Crashes", "Rounds"]


def test_an_excerpt_has_the_named_cells_in_the_format_of_their_column() -> None:
    columns = {"link": "", "policy": "", "gap": "+.0f"}
    rows = [["slow", "greedy", 40.2], ["fast", "random", 90.0], ["fast", "greedy", 7.6]]
    table = Table("Costs", Recorder().provenance, columns, rows)

    excerpt = Excerpt("Gaps", (Figure("on a fast link", ("greedy", "fast"), "gap"),))

    assert excerpt.apply(table).rows == [["on a fast link", "+8"]]
    assert Figure("", (), "gap").read(table) == "+40"
    for row, column, num_rows in (
        (("slow", "random"), "gap", 0),
        (("slow",), "cost", 1),
        (("greedy",), "gap", 2),
    ):
        with pytest.raises(ValueError, match=f"the table 'Costs' has {num_rows} rows with"):
            Figure("", row, column).read(table)


def test_a_table_without_its_end_is_refused() -> None:
    with pytest.raises(ValueError, match="the table one has no end"):
        fill_tables("<!-- table: one -->\nText\n<!-- table: two -->\n<!-- end -->\n")


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_the_line_below_a_table_says_which_code_was_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def git(line: str) -> str:
        identity = "-c user.name=test -c user.email=test@example.org -c commit.gpgsign=false"
        return subprocess.check_output(f"git {identity} {line}".split(), cwd=tmp_path, text=True)

    def describe() -> str:
        return describe_provenance(Recorder().provenance)

    monkeypatch.setattr("benchmarks.tables.ROOT", tmp_path)
    assert describe().startswith("Measured at an unknown commit (")

    git("init")
    git("commit --allow-empty --message first")
    commit = git("rev-parse HEAD")[:8]
    (tmp_path / "benchmarks/results").mkdir(parents=True)
    (tmp_path / "benchmarks/results/costs.json").touch()
    assert describe().startswith(f"Measured at commit {commit} (")

    (tmp_path / "benchmarks/new.py").touch()
    assert describe().startswith(f"Measured at commit {commit} with uncommitted changes (")
