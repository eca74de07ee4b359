"""The results and the report of any run folder, from its files alone."""

from __future__ import annotations

from typing import Any

from drlctl.experiments.output.report import Report
from drlctl.experiments.results.runs import JOBS_NAME, RunFolder
from drlctl.experiments.studies.fit.report import fit_report
from drlctl.experiments.studies.fit.run import read_fit_run
from drlctl.experiments.studies.levels.report import LevelsRun, level_report
from drlctl.experiments.studies.replay.play import PLAYED_NAME, PlayedExperiment
from drlctl.experiments.studies.replay.report import replay_report
from drlctl.experiments.studies.replay.settings import load_replay
from drlctl.experiments.studies.techniques.effects import EFFECTS_NAME, Effect
from drlctl.experiments.studies.techniques.report import technique_report
from drlctl.experiments.studies.video.report import VIDEO_NAME, VideoRun, video_report
from drlctl.runtime.files import read_json

WHAT = "the results of a study"


def read_report(folder: RunFolder) -> tuple[object, Report] | None:
    """(the value that `--json` prints, the report); None for a comparison of policies.  Raises InvalidInput for corrupt files."""
    if (path := folder.path / EFFECTS_NAME).exists():
        effects = read_json(path, tuple[Effect, ...], WHAT)
        return effects, technique_report(effects, folder.load_scenario())
    if (path := folder.path / VIDEO_NAME).exists():
        video = read_json(path, VideoRun, WHAT)
        return video, video_report(video)
    if (path := folder.path / PLAYED_NAME).exists():
        played = read_json(path, tuple[PlayedExperiment, ...], WHAT)
        return played, replay_report(load_replay(folder.path.absolute()).replay, played)
    if (folder.path / JOBS_NAME).exists():
        jobs, rounds = read_fit_run(folder)
        return jobs, fit_report(jobs, rounds)
    if folder.summary.exists() and "levels" in read_json(folder.summary, dict[str, Any], WHAT):
        levels = read_json(folder.summary, LevelsRun, WHAT)
        return levels, level_report(levels)
    return None
