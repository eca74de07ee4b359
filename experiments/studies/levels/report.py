"""The report of the levels: two rows for each, its training job and one request of its inference.

A level says on which tiers a network is trained and on which it answers, from all in the cloud to
all on the device (scale.py).
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from drlctl.experiments.studies.levels.measures import LevelSummary, Measures
from drlctl.experiments.studies.levels.scale import LEVELS
from drlctl.runtime.config.units import format_bytes
from drlctl.runtime.console.report import Facts, Grid, Report, Section, Sheet, Text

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
    (
        "rows",
        (
            "the figures of training are for the whole job and all devices together, those of"
            " inference for one request"
        ),
    ),
    (
        "accuracy",
        (
            "training, on the test split (level 6: mean over the devices' own networks);"
            " inference, of the requests"
        ),
    ),
    (
        "offloaded",
        (
            "bytes up from the devices; path: links that they crossed one after another; WAN:"
            " bytes both ways"
        ),
    ),
    (
        "transfer, compute",
        (
            "training, of the slowest client, all rounds; inference, median over requests, all"
            " tiers and links together"
        ),
    ),
    ("device energy", "MODELLED"),
    (
        "privacy",
        (
            "training, raw bytes that left their owner; inference, distance correlation of sent"
            " data and input (1: the input itself)"
        ),
    ),
)


class LevelsRun(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a comparison of levels."""

    folder: str
    info: str
    """A line of text about the job and the requests."""
    emulated: tuple[str, ...]
    levels: tuple[LevelSummary, ...]
    notes: tuple[str, ...]
    """Remarks on the figures."""


def make_level_report(run: LevelsRun) -> Report:
    """The report of a run."""
    return Report(
        "Levels of edge intelligence",
        [
            Section("", [Text([run.info, *run.emulated], "soft")]),
            Section("Measurements", [make_level_grid(run.levels), Sheet("levels", run.levels)]),
            Section("Levels and columns", [Facts(LEGEND)]),
            Section("Notes", [Text(run.notes, "list")]),
        ],
    )


def make_level_grid(summaries: Sequence[LevelSummary]) -> Grid:
    """Two rows for each level."""
    rows = []
    for one in summaries:
        rows.append(_format_row(one.key, "training", one.training, one.trained))
        rows.append(_format_row(one.key, "inference", one.inference, one.placement))
    return Grid(
        name="levels",
        header=("level", "accuracy", *COLUMNS, "how"),
        rows=tuple(rows),
        prose="how",
        source="live",
    )


def _format_row(key: str, part: str, measures: Measures, how: str) -> tuple[str, ...]:
    cells = (
        format_measure(part, quantity, getattr(measures, quantity)) for quantity in COLUMNS.values()
    )
    return (
        f"{key}: {part}",
        f"{measures.accuracy:.1%}" if measures.accuracy is not None else "",
        *cells,
        how,
    )


def format_measure(part: str, quantity: str, value: float) -> str:
    """A value of a field of `Measures` with its unit."""
    if quantity == "num_links":
        return f"{value:.0f} link{'' if value == 1 else 's'}"
    if (part, quantity) == ("inference", "exposed"):
        return f"{value:.2f}"
    if quantity.endswith("_s"):
        return _format_with_prefix(value, "s")
    if quantity.endswith("_joules"):
        return _format_with_prefix(value, "J")
    return format_bytes(value)


def _format_with_prefix(value: float, unit: str) -> str:
    """`0`, `6.3 ms`, `21.4 s`."""
    if value <= 0:
        return "0"
    if value < 1:
        return f"{value * 1e3:.1f} m{unit}"
    return f"{value:.1f} {unit}"
