"""The report of a replay: the paper's figures beside the simulated ones, and who is ahead."""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks.policies.replay.measures import MEASURES
from benchmarks.policies.replay.play import PlayedExperiment, PlayedRow
from benchmarks.policies.replay.settings import Replay
from drlctl.runtime.console.report import Grid, Report, Section, Sheet, Text

EQUAL = 0.005
"""Smaller relative differences are none."""


def replay_report(replay: Replay, played: Sequence[PlayedExperiment]) -> Report:
    """A table for each experiment, who is ahead, and the assumptions."""
    sections = [
        Section("", [Text([replay.title])], only="terminal"),
        Section("", [Text([replay.paper], "soft")]),
    ]
    for number, each in enumerate(played, 1):
        name = f"experiment-{number}"
        sections.append(Section(each.name, [grid(each, name), Sheet(name, each.rows)]))

    sections.append(
        Section(
            "Who is ahead", [Text([line for each in played for line in verdicts(each)], "list")]
        )
    )
    sections.append(Section("", [Text(replay.assumptions, "note", "Assumptions")]))
    return Report(replay.title, sections)


def grid(played: PlayedExperiment, file_name: str = "") -> Grid:
    """A table with one line for each row.

    A measure that the paper has published gets two columns: the paper's figure, and the
    simulator's.
    """
    columns = [
        (name, published)
        for name in played.compare
        for published in (True, False)
        if not published or _is_published(played, name)
    ]
    header = [
        MEASURES[name].title + (", published" if published else "") for name, published in columns
    ]
    rows = [
        (
            row.name,
            *(_cell(row, name, published=published) for name, published in columns),
            row.decision or "-",
        )
        for row in played.rows
    ]
    return Grid(
        name=file_name,
        header=(played.name, *header, "runs"),
        rows=tuple(rows),
        prose="runs",
        source="simulated",
    )


def verdicts(played: PlayedExperiment) -> list[str]:
    """A sentence for each of drlctl's policies that compares it with the paper's own method.

    The comparison uses the simulated figures of both.
    """
    paper = next(row for row in played.rows if row.kind == "paper")
    if not paper.simulated:
        return [
            f"{paper.name} is only published, so nothing can be compared with it in the simulator."
        ]
    return [_verdict(played, row, paper) for row in played.rows if row.kind == "policy"]


def _verdict(played: PlayedExperiment, row: PlayedRow, paper: PlayedRow) -> str:
    first = MEASURES[played.compare[0]]
    ours = row.simulated[played.compare[0]]
    theirs = paper.simulated[played.compare[0]]
    gain = (ours - theirs) / theirs if theirs else ours - theirs
    if not first.more_is_better:
        gain = -gain

    place = (
        f"as good as {paper.name}"
        if abs(gain) < EQUAL
        else f"{abs(gain):.0%} {'ahead of' if gain > 0 else 'behind'} {paper.name}"
    )
    figures = [
        (
            f"{MEASURES[name].title} {_text(name, row.simulated[name])} against"
            f" {_text(name, paper.simulated[name])}"
        )
        + (f" (published: {_text(name, paper.published[name])})" if name in paper.published else "")
        for name in played.compare
    ]
    return f"{played.name}: {row.name} is {place}: {', '.join(figures)}."


def _is_published(played: PlayedExperiment, name: str) -> bool:
    return any(name in row.published for row in played.rows)


def _cell(row: PlayedRow, name: str, *, published: bool) -> str:
    figures = row.published if published else row.simulated
    return _text(name, figures[name]) if name in figures else "-"


def _text(name: str, value: float) -> str:
    return MEASURES[name].format.format(value)
