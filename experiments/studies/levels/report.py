"""The report of the levels: two rows for each, its training job and one request of its inference, and the findings on the claims."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from drlctl.experiments.output.report import Facts, Grid, Report, Section, Sheet, Text
from drlctl.experiments.studies.levels.claims import (
    CLAIMS,
    COUNT_TOLERANCE,
    TIME_TOLERANCE,
    Finding,
    Part,
    holds_but_for_returns,
    overall,
    show,
)
from drlctl.experiments.studies.levels.measures import LevelSummary, Measures
from drlctl.experiments.studies.levels.scale import LEVELS

COLUMNS = {
    "offloaded": "offloaded_bytes",
    "path": "num_links",
    "transfer": "transfer_s",
    "compute": "compute_s",
    "device energy": "device_joules",
    "privacy": "exposed",
    "WAN": "wan_bytes",
}
"""Title -> field of `Measures`."""
LEGEND = (
    *((level.key, level.name) for level in LEVELS),
    ("rows", "the figures of training are for the whole job and all devices together, those of inference for one request"),
    ("accuracy", "training, on the test split (level 6: mean over the devices' own networks); inference, of the requests"),
    ("offloaded", "bytes up from the devices; path: links that they crossed one after another; WAN: bytes both ways"),
    ("transfer, compute", "training, of the slowest client, all rounds; inference, median over requests, all tiers and links together"),
    ("device energy", "MODELLED"),
    ("privacy", "training, raw bytes that left their owner; inference, distance correlation of sent data and input (1: the input itself)"),
)
TOLERANCES = (
    f"Findings ignore changes within {TIME_TOLERANCE['training']:.0%} in training and {TIME_TOLERANCE['inference']:.0%} at inference,"
    f" and within {COUNT_TOLERANCE:.0%} for counts."
)


class LevelsRun(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a comparison of levels."""

    folder: str
    info: str
    """A line of text about the job and the requests."""
    emulated: tuple[str, ...]
    levels: tuple[LevelSummary, ...]
    findings: tuple[Finding, ...]
    notes: tuple[str, ...]
    """Remarks on the figures."""


def level_report(run: LevelsRun) -> Report:
    """The report of a run."""
    verdict = Text([overall(run.findings)], "headline")
    return Report(
        "Levels of edge intelligence",
        [
            Section("", [Text([run.info, *run.emulated], "soft")]),
            Section("", [verdict], only="page"),
            Section("Measurements", [level_grid(run.levels), Sheet("levels", run.levels)]),
            Section("Levels and columns", [Facts(LEGEND)]),
            Section("Claims about higher levels", [Text([TOLERANCES], "soft"), *(_claim(claim.words, run.findings) for claim in CLAIMS)]),
            Section("", [verdict], only="terminal"),
            Section("Notes", [Text(run.notes, "list")]),
        ],
    )


def level_grid(summaries: Sequence[LevelSummary]) -> Grid:
    """Two rows for each level."""
    rows = []
    for one in summaries:
        rows.append(_row(one.key, "training", one.training, one.trained))
        rows.append(_row(one.key, "inference", one.inference, one.placement))
    return Grid(name="levels", header=("level", "accuracy", *COLUMNS, "how"), rows=tuple(rows), prose="how")


def _row(key: str, part: Part, measures: Measures, how: str) -> tuple[str, ...]:
    cells = (show(part, quantity, getattr(measures, quantity)) for quantity in COLUMNS.values())
    return (f"{key}: {part}", f"{measures.accuracy:.1%}" if measures.accuracy is not None else "", *cells, how)


def _claim(words: str, findings: Sequence[Finding]) -> Text:
    """The findings on one claim, for training and for inference."""
    own = [one for one in findings if one.claim == words]
    lines = [f"{one.part + ':':<10} {one.sentence}" for one in own]
    return Text(lines, "good" if all(map(holds_but_for_returns, own)) else "bad", words)
