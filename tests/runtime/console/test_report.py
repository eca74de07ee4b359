"""A report as terminal text, HTML, CSV and LaTeX."""

from __future__ import annotations

import csv
import io
import re
from pathlib import Path

import pytest

from drlctl.experiments.output.page import as_html, write_page
from drlctl.experiments.output.style import Figure
from drlctl.experiments.output.tables import write_tables
from drlctl.runtime.console.report import Cell, Facts, Grid, Plot, Report, Section, Sheet, Text
from drlctl.runtime.console.terminal import print_report

HOSTILE = '=1+1 <script>"\x1b[2J\u202e\\input{/etc/passwd}\n'


def printed(report: Report) -> str:
    stream = io.StringIO()
    print_report(report, stream, wide=True)
    return stream.getvalue()


def test_all_forms_have_the_same_cells(tmp_path: Path) -> None:
    grid = Grid(
        name="costs",
        header=("policy", "cost"),
        rows=(("greedy", Cell("0.25", below="0.2 to 0.3", best=True)),),
    )
    report = Report(
        "Costs",
        [Section("All", [grid, Sheet("costs", [{"policy": "greedy", "cost": {"mean": 0.2512}}])])],
    )
    write_tables(report, tmp_path)
    assert printed(report).split() == ["policy", "cost", "greedy", "0.25"]
    assert (
        '<td class="text">greedy</td><td><b class="best">0.25</b><small>0.2 to 0.3</small></td>'
        in as_html(report, {})
    )
    assert r"greedy & 0.25 \\" in (tmp_path / "costs.tex").read_text()
    assert (tmp_path / "costs.csv").read_text() == "policy,cost.mean\ngreedy,0.2512\n"


def test_sections_for_one_medium_and_empty_ones() -> None:
    sections = [
        Section("Both", [Text(["a"], "note", "box"), Facts([("b", "c")])]),
        Section("Short", [Text(["for the terminal"])], only="terminal"),
        Section("Long", [Text(["for the page"])], only="page"),
        Section("Empty", [Text([], "note", "no box")]),
    ]
    report = Report("Title", sections)
    html = as_html(report, {})
    assert printed(report) == "box:\n  a\nb: c\n\nfor the terminal\n"
    assert [word for word in ("Both", "Short", "Long", "Empty", "no box") if word in html] == [
        "Both",
        "Long",
    ]


@pytest.mark.slow
def test_figures_are_in_the_page_and_in_files(tmp_path: Path) -> None:
    drawn = Plot(
        name="drawn",
        title="Drawn",
        caption="",
        draw=lambda: Figure(figsize=(1, 1)).subplots().figure,
        source="live",
    )
    absent = Plot(name="absent", title="Absent", caption="", draw=lambda: None, source="live")
    write_page(
        Report("Title", [Section("", [drawn, absent])]),
        tmp_path / "report.html",
        tmp_path / "plots",
    )
    html = (tmp_path / "report.html").read_text()
    assert html.count("data:image/png;base64,") == 1
    assert "Absent" not in html
    assert sorted(path.name for path in (tmp_path / "plots").iterdir()) == [
        "drawn.pdf",
        "drawn.png",
        "drawn.svg",
    ]


def test_text_from_a_peer_is_harmless_in_every_form(tmp_path: Path) -> None:
    blocks = [
        *(Text([HOSTILE], style, HOSTILE) for style in ("plain", "list", "code", "note")),
        Facts([(HOSTILE, HOSTILE)]),
        Grid(
            name="table",
            header=(HOSTILE, HOSTILE),
            rows=((HOSTILE, Cell(HOSTILE, HOSTILE, best=True, colour=HOSTILE)),),
        ),
        Sheet("table", [{HOSTILE: HOSTILE}]),
        Plot(name="plot", title=HOSTILE, caption=HOSTILE, draw=lambda: None, source="live"),
    ]
    report = Report(HOSTILE, [Section(HOSTILE, blocks)])
    write_tables(report, tmp_path)
    html = as_html(report, {"plot": b"png"})
    latex = (tmp_path / "table.tex").read_text()
    sheet = (tmp_path / "table.csv").read_text()
    for text in (printed(report), html, latex, sheet):
        assert "\x1b" not in text
        assert "\u202e" not in text

    assert "<script" not in html
    assert '"\\u001b' not in html
    assert "\\input" not in latex
    assert [row[0][:2] for row in csv.reader(io.StringIO(sheet))] == ["'=", "'="]


def test_a_wide_table_is_divided_into_parts_that_repeat_its_first_column() -> None:
    grid = Grid(header=tuple("abcdefg"), rows=(("name", *["12345678"] * 6),))
    tables = as_html(Report("", [Section("", [grid])]), {}).split("<thead>")[1:]
    headers = [re.sub(r"<.*?>|\s", "", table.partition("</thead>")[0]) for table in tables]
    assert headers == ["abcd", "aefg", "abcdefg", "abcdefg"], "phone, tablet and laptop"


@pytest.mark.slow
def test_the_files_of_a_table_and_a_figure_name_their_source(tmp_path: Path) -> None:
    figure = Figure()
    grid = Grid(name="costs", header=("policy",), rows=(), source="live")
    plot = Plot(name="plot", title="", caption="", draw=lambda: figure, source="simulated")
    report = Report("", [Section("", [grid, plot])])
    write_tables(report, tmp_path)
    write_page(report, tmp_path / "report.html", tmp_path)
    assert (tmp_path / "costs.tex").read_text().startswith("% LIVE\n")
    assert figure.get_suptitle() == "SIMULATED"
