"""The page of techniques: techniques.html, one self-contained file with the changes and the table of metrics.

Importing this needs matplotlib, the `[report]` extra; MissingExtra says so otherwise.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from drlctl.envs.scenario import Scenario
from drlctl.experiments.output import page
from drlctl.experiments.output.style import write_figure
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.techniques.effects import Effect, lost_notice
from drlctl.experiments.studies.techniques.figures import WIDEST_PERCENT, technique_changes
from drlctl.experiments.studies.techniques.table import effect_grid, legend
from drlctl.runtime.files import write_atomically

PAGE_NAME, PLOT_NAME = "techniques.html", "techniques"
CAPTION = (
    "On minus off for each technique, over the same requests, with 95 % intervals. Grey bars are better, hatched bars are worse."
    f" Bars end at {WIDEST_PERCENT:g} %; the numbers beside them do not. A request without an answer counts as wrong."
)


def write_technique_page(folder: RunFolder, scenario: Scenario, effects: Sequence[Effect]) -> Path:
    """Write techniques.html and its figure in plots/ into a run folder; returns the page's path.  Raises OSError."""
    png = write_figure(folder.plots / PLOT_NAME, lambda: technique_changes(effects))
    path = folder.path / PAGE_NAME
    write_atomically(path, render_page(folder.path.name, scenario, effects, page.picture(png, "Changes", CAPTION)).encode())
    return path


def render_page(run: str, scenario: Scenario, effects: Sequence[Effect], figure: str) -> str:
    """The whole document; `figure` is HTML already."""
    grid = effect_grid(effects)
    emulated = scenario.topology.emulation_notice()
    info = f"Run {run}: {scenario.model} on {scenario.name}, {len(scenario.evaluation.seeds)} blocks of {scenario.evaluation.num_requests}."
    sections = [
        page.heading("Techniques, off and on"),
        page.paragraph(f"{info} Each technique was off and on for the same live requests, in turns.", "soft"),
        page.section("Changes", figure),
        page.section("Metrics", page.table(grid.header, [("", [page.cell(text) for text in row]) for row in grid.rows])),
        page.section("Techniques and columns", page.code("\n".join(legend(effects)))),
        page.section("Failed episodes", page.bullets(lost_notice(effects), "None.")),
        page.section("Emulated parts", page.bullets(emulated, "Nothing is emulated.")),
    ]
    return page.page(f"drlctl techniques: {scenario.name} ({run})", sections)
