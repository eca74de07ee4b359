"""Tests of the measures and the report of the levels."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.experiments.output.page import write_page
from drlctl.experiments.results.records import Record
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.levels.measures import (
    LevelSummary,
    Measures,
    measure_inference,
    measure_training,
)
from drlctl.experiments.studies.levels.report import (
    LevelsRun,
    format_measure,
    make_level_grid,
    make_level_report,
)
from drlctl.experiments.studies.levels.scale import LEVELS
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Breakdown
from tests.support.experiments.fit_summaries import make_summary
from tests.support.experiments.records import make_record


def make_level(index: int) -> LevelSummary:
    """A level whose figures fall with the level, except compute and energy, which rise."""
    falls, rises = float(6 - index), float(1 + index)
    measures = Measures(
        offloaded_bytes=falls,
        num_links=(6 - index) // 3,
        transfer_s=falls,
        compute_s=rises,
        device_joules=rises,
        exposed=falls,
        wan_bytes=falls,
        accuracy=0.9,
    )
    level = LEVELS[index]
    return LevelSummary(
        key=level.key,
        name=level.name,
        trained="somehow",
        placement="somewhere",
        training=measures,
        inference=measures,
        latency_s=0.1,
        requests=10,
        failed=0,
        served_accuracy=0.9,
        accuracy_range=(0.9, 0.9),
    )


def make_run() -> LevelsRun:
    levels = tuple(make_level(index) for index in range(7))
    notes = ("the host was busy",)
    return LevelsRun(
        folder="", info="the <job>", emulated=("wan: EMULATED",), levels=levels, notes=notes
    )


def test_the_table_has_two_rows_a_level() -> None:
    """The table has a row for training and one for inference at each level."""
    grid = make_level_grid([make_level(0), make_level(6)])
    assert all(len(row) == len(grid.header) for row in grid.rows)
    assert [row[-1] for row in grid.rows] == ["somehow", "somewhere"] * 2
    assert grid.rows[0][1:-1] == (
        "90.0%",
        "6 B",
        "2 links",
        "6.0 s",
        "1.0 s",
        "1.0 J",
        "6 B",
        "6 B",
    )
    assert grid.rows[3][7] == "0.00"


def test_requests_are_summed_up_by_hand() -> None:
    """Figures of inference are means of bytes, energy and leakage, medians of times, and a failure
    counts as wrong.
    """

    def served(request: int, status: str, seconds: float, *, correct: bool) -> Record:
        breakdown = Breakdown(transfer_s=(seconds, seconds), compute_s=(seconds, 0.0, seconds))
        return make_record(
            request_id=request,
            status=status,
            latency_s=4 * seconds,
            breakdown=breakdown,
            energy_joules=seconds,
            link_bytes=(100, 10),
            down_bytes=(5, 5),
            correct=correct,
            leakage=0.5,
        )

    measures = measure_inference(
        [
            served(0, "ok", 1.0, correct=True),
            served(1, "ok", 3.0, correct=True),
            served(2, "deadline", 8.0, correct=False),
        ]
    )
    assert measures == Measures(
        offloaded_bytes=100.0,
        num_links=2,
        transfer_s=4.0,
        compute_s=4.0,
        device_joules=4.0,
        exposed=0.5,
        wan_bytes=15.0,
        accuracy=2 / 3,
    )
    with pytest.raises(InvalidInput, match="no request was answered: deadline"):
        measure_inference([served(0, "deadline", 1.0, correct=False)])


def test_a_training_job_is_summed_up_by_its_kpis() -> None:
    """Figures of training come from the job's summary, and links count if bytes crossed them."""
    both = measure_training(
        make_summary(
            uplink_up_bytes=10, wan_up_bytes=7, wan_down_bytes=2, raw_bytes=8, accuracy=0.5
        )
    )
    assert (both.num_links, both.offloaded_bytes, both.wan_bytes, both.exposed, both.accuracy) == (
        2,
        10.0,
        9.0,
        8.0,
        0.5,
    )
    assert (
        measure_training(
            make_summary(uplink_up_bytes=10, wan_up_bytes=0, wan_down_bytes=0)
        ).num_links
        == 1
    )
    assert (
        measure_training(
            make_summary(uplink_up_bytes=0, wan_up_bytes=0, wan_down_bytes=0)
        ).num_links
        == 0
    )


def test_figures_are_written_with_units_that_fit() -> None:
    """Values are printed with a suitable prefix of their unit."""
    assert [
        format_measure("training", "wan_bytes", value) for value in (0, 412, 4096, 3_240_000)
    ] == ["0", "412 B", "4.1 kB", "3.24 MB"]
    assert [format_measure("training", "compute_s", value) for value in (0, 0.0063, 21.44)] == [
        "0",
        "6.3 ms",
        "21.4 s",
    ]
    assert [format_measure("training", "device_joules", value) for value in (0, 0.0312, 212)] == [
        "0",
        "31.2 mJ",
        "212.0 J",
    ]


def test_the_page_is_whole(tmp_path: Path) -> None:
    """The page has all levels, and loads nothing from elsewhere."""
    folder = RunFolder(tmp_path)
    write_page(make_level_report(make_run()), folder.report, folder.plots)
    text = folder.report.read_text(encoding="utf-8")
    for level in LEVELS:
        assert level.name in text
    assert "the host was busy" in text
    assert "&lt;job&gt;" in text
    assert "http" not in text.replace("http-equiv", "")
