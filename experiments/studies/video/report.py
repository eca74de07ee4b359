"""The results of the video study, and their report.

A setting is a model, a resolution, and an interval between the frames that are analysed. The golden
setting analyses every frame with the first model in full resolution, and its objects count as the
truth. The target is the least F1 score against those.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from drlctl.experiments.studies.video.settings import SettingRow
from drlctl.runtime.console.report import Grid, Report, Section, Sheet, Text

VIDEO_NAME = "video.json"


class VideoRun(msgspec.Struct, frozen=True, kw_only=True):
    """The results of the study."""

    conditions: tuple[str, ...] = ()
    emulation: tuple[str, ...]
    ranking: tuple[SettingRow, ...] = ()
    """Every setting on the first half of the frames, the best first."""
    rows: tuple[SettingRow, ...]
    """The golden setting and the best of the ranking, on the second half."""


def make_video_report(run: VideoRun) -> Report:
    """The advice, the conditions, and the tables of settings and strategies."""
    golden, fixed, *_ = run.rows
    if fixed.settings == golden.settings:
        advice = (
            "No cheaper setting reaches the target. Keep every frame in full resolution, or lower"
            " --target."
        )
    elif fixed.holds:
        advice = (
            f"Use {fixed.settings[0]} frames. It also reaches the target on the frames that did not"
            " choose it."
        )
    else:
        advice = (
            f"{fixed.settings[0]} MISSES the target on the frames that did not choose it. Raise"
            " --target, or give more frames."
        )

    sections = [
        Section("", [Text([advice], "headline")]),
        Section("Conditions", [Text([*run.conditions, *run.emulation], "list")]),
        _make_table("first half", "settings", run.ranking),
        _make_table("second half", "strategies", run.rows),
    ]
    return Report("Frame rate and resolution of a camera", sections)


def _make_table(title: str, name: str, rows: Sequence[SettingRow]) -> Section:
    header = (title, "F1", "on target", "energy mJ", "uplink kB", "compute ms", "size, frames")
    cells = tuple(
        (
            row.name,
            f"{row.accuracy:.3f}",
            "yes" if row.holds else "no",
            f"{row.cost.energy_joules * 1e3:.1f}",
            f"{row.cost.uplink_bytes / 1e3:.1f}",
            f"{row.cost.compute_s * 1e3:.1f}",
            "; ".join(row.settings),
        )
        for row in rows
    )
    return Section(
        name.capitalize(),
        [
            Grid(name=name, header=header, rows=cells, prose="size, frames", source="live"),
            Sheet(name, rows),
        ],
    )
