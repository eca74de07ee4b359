"""The page of levels: levels.html, one self-contained file with the conclusions, the table and a figure.

Importing this needs matplotlib, the `[report]` extra; MissingExtra says so otherwise.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from drlctl.experiments.output import page
from drlctl.experiments.output.style import write_figure
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.levels.claims import CLAIMS, PARTS, Finding, holds_but_for_returns, overall
from drlctl.experiments.studies.levels.figures import level_bars
from drlctl.experiments.studies.levels.measures import LevelSummary
from drlctl.experiments.studies.levels.table import level_grid, level_legend
from drlctl.runtime.files import write_atomically

PAGE_NAME, PLOT_NAME = "levels.html", "levels"
CAPTION = "The measurements of each level; C is the cloud. Hatched bars changed against the claim, compared with the level before."


def write_level_page(
    folder: RunFolder,
    summaries: Sequence[LevelSummary],
    findings: Sequence[Finding],
    info: str,
    emulated: Sequence[str],
    notes: Sequence[str] = (),
) -> Path:
    """Write levels.html and its figure in plots/ into a run folder; returns the page's path.

    `info` describes the run, `notes` are its limits.  Raises OSError.
    """
    png = write_figure(folder.plots / PLOT_NAME, lambda: level_bars(summaries, findings))
    path = folder.path / PAGE_NAME
    figure = page.picture(png, "Levels", CAPTION)
    write_atomically(path, render_page(folder.path.name, summaries, findings, figure, info, emulated, notes).encode())
    return path


def render_page(
    run: str,
    summaries: Sequence[LevelSummary],
    findings: Sequence[Finding],
    figure: str,
    info: str,
    emulated: Sequence[str],
    notes: Sequence[str],
) -> str:
    """The whole document; `figure` is HTML already."""
    grid = level_grid(summaries)
    sections = [
        page.heading("Levels of edge intelligence"),
        page.paragraph(f"Run {run}. {info}", "soft"),
        page.paragraph(overall(findings), "headline"),
        page.section("Claims about higher levels, and the measurements", _verdicts(findings)),
        page.section("Measurements", page.table(grid.header, [("", [page.cell(text) for text in row]) for row in grid.rows]), figure),
        page.section("Columns", page.code("\n".join(level_legend()))),
        page.section("Notes", page.bullets(list(notes), "None.")),
        page.section("Emulated parts", page.bullets(list(emulated), "Nothing is emulated.")),
    ]
    return page.page(f"drlctl levels ({run})", sections)


def _verdicts(findings: Sequence[Finding]) -> str:
    cards = []
    for claim in CLAIMS:
        said = {one.part: one for one in findings if one.claim == claim.words}
        body = "".join(page.paragraph(f"{part}: {said[part].sentence}") for part in PARTS if part in said)
        held = all(holds_but_for_returns(one) for one in said.values())
        cards.append(page.card(claim.words, body, "good" if held else "bad"))
    return f'<div class="columns">{"".join(cards)}</div>'
