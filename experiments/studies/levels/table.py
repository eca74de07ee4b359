"""The table of the levels of edge intelligence, with two rows for each: its training job, and one request of its inference."""

from __future__ import annotations

from collections.abc import Sequence

from drlctl.experiments.output.report import Grid
from drlctl.experiments.studies.levels.claims import CLAIMS, COUNT_TOLERANCE, PARTS, SHOWN, TIME_TOLERANCE, Finding, Part, overall
from drlctl.experiments.studies.levels.measures import LevelSummary, Measures
from drlctl.experiments.studies.levels.scale import LEVELS

HEADER = (
    "level", "accuracy", "offloaded", "path", "transfer", "compute", "device energy", "privacy", "WAN", "how",
)  # fmt: skip
QUANTITIES = ("offloaded_bytes", "num_links", "transfer_s", "compute_s", "device_joules", "exposed", "wan_bytes")
"""In the order of their columns, which follow the accuracy."""


def level_grid(summaries: Sequence[LevelSummary]) -> Grid:
    """Two rows for each level."""
    rows = []
    for one in summaries:
        rows.append(_row(f"{one.key}: training", one.trained, "training", one.training))
        rows.append(_row(f"{one.key}: inference", one.placement, "inference", one.inference))
    return Grid(header=HEADER, rows=tuple(rows), prose="how")


def claim_lines(findings: Sequence[Finding]) -> list[str]:
    """Each claim with its findings for training and inference, and the number of claims that hold."""
    lines = []
    for claim in CLAIMS:
        lines.append(f"{claim.words}:")
        lines += [
            f"  {part + ':':<10} {one.sentence}" for part in PARTS for one in findings if (one.claim, one.part) == (claim.words, part)
        ]
    return [*lines, overall(findings)]


def level_legend() -> list[str]:
    """The definitions of the columns, and the tolerances of the findings."""
    return [
        *(f"{level.key}: {level.name}" for level in LEVELS),
        "",
        "The figures of training are for the whole job and all devices together, those of inference for one request.",
        "accuracy: training, on the test split (level 6: mean over the devices' own networks); inference, of the requests",
        "offloaded: bytes up from the devices; path: links that they crossed one after another; WAN: bytes both ways",
        "transfer, compute: training, of the slowest client, all rounds; inference, median over requests, all tiers and links together",
        "device energy: MODELLED",
        "privacy: training, raw bytes that left their owner; inference, distance correlation of what left the device with the input"
        " (0 nothing, 1 the input itself)",
        f"Findings ignore changes within {TIME_TOLERANCE['training']:.0%} in training and {TIME_TOLERANCE['inference']:.0%} at inference,"
        f" and within {COUNT_TOLERANCE:.0%} for counts.",
    ]


def _row(name: str, how: str, part: Part, measures: Measures) -> tuple[str, ...]:
    cells = (SHOWN[part, quantity](float(getattr(measures, quantity))) for quantity in QUANTITIES)
    return (name, f"{measures.accuracy:.1%}" if measures.accuracy is not None else "", *cells, how)
