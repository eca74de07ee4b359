"""The results and the report of any run folder, from its files alone."""

from __future__ import annotations

from typing import Any

from drlctl.experiments.compare.matchup import summarise_run
from drlctl.experiments.compare.report.report import make_run_report
from drlctl.experiments.compare.report.sweep import SWEEP_NAME, make_sweep_report, read_sweep
from drlctl.experiments.output.page import write_page
from drlctl.experiments.output.tables import write_tables
from drlctl.experiments.results.runs import JOBS_NAME, RunFolder
from drlctl.experiments.studies.fit.report import make_fit_report
from drlctl.experiments.studies.fit.run import read_fit_run
from drlctl.experiments.studies.levels.report import LevelsRun, make_level_report
from drlctl.experiments.studies.techniques.effects import EFFECTS_NAME, Effect
from drlctl.experiments.studies.techniques.report import make_technique_report
from drlctl.experiments.studies.video.report import VIDEO_NAME, VideoRun, make_video_report
from drlctl.runtime.console.report import Report
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress, ignore_progress
from drlctl.runtime.storage.files import read_json

WHAT = "the results of a study"


def write_report(
    folder: RunFolder, *, html: bool = True, progress: Progress = ignore_progress
) -> tuple[object, Report]:
    """Write tables/ of a run, and with `html` also report.html and plots/.

    Returns the value that `--json` prints, and the report.

    Raises InvalidInput for missing or corrupt files, OSError, and MissingExtra for `html` without
    matplotlib.
    """
    value, report = _read_report(folder, html=html)
    write_tables(report, folder.tables)
    if html:
        write_page(report, folder.report, folder.plots, progress)
    return value, report


def _read_report(folder: RunFolder, *, html: bool) -> tuple[object, Report]:
    if (path := folder.path / EFFECTS_NAME).exists():
        effects = read_json(path, tuple[Effect, ...], WHAT)
        return effects, make_technique_report(
            effects, folder.load_scenario(), is_unlabelled=folder.load_info().is_unlabelled
        )
    if (path := folder.path / VIDEO_NAME).exists():
        video = read_json(path, VideoRun, WHAT)
        return video, make_video_report(video)
    if (folder.path / SWEEP_NAME).exists():
        key, summaries = read_sweep(folder)
        return summaries, make_sweep_report(key, summaries)
    if (folder.path / "replay.json").exists():
        raise InvalidInput(
            "this run is the replay of a paper; in a clone of drlctl, `python -m"
            f" benchmarks.policies.replay {folder.path}` shows it"
        )
    if (folder.path / JOBS_NAME).exists():
        jobs, rounds = read_fit_run(folder)
        return jobs, make_fit_report(jobs, rounds)
    if folder.summary.exists() and "levels" in read_json(folder.summary, dict[str, Any], WHAT):
        levels = read_json(folder.summary, LevelsRun, WHAT)
        return levels, make_level_report(levels)

    summary = summarise_run(folder)
    return summary, make_run_report(folder, summary, with_plots=html)
