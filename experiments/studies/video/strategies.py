"""The compared strategies: a fixed setting, reprofiling, and an oracle.  Each reports every frame and pays for every analysis."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec
import numpy as np

from drlctl.experiments.studies.video.knobs import GOLDEN, FrameView, Knobs, KnobSetting
from drlctl.experiments.studies.video.measure import AnalysesByView, Analysis, MeasuredSetting, follow, hold_last, measure
from drlctl.experiments.studies.video.policy import Reprofiling, cheapest, most_promising

Analyse = Callable[[FrameView, int], Analysis]
"""Analyses the frame with that number."""


class StreamReport(msgspec.Struct, frozen=True, kw_only=True):
    """The report of a stream by one strategy."""

    name: str
    reports: np.ndarray
    """Occupied cells of each frame, bool [N, rows, columns]."""
    analyses: tuple[Analysis, ...]
    """Every analysis, including those that measure settings."""
    num_profiling: int
    """Number of analyses that measured settings."""
    settings: tuple[KnobSetting, ...]
    """The setting of each window."""


def run_strategies(
    policy: Reprofiling, knobs: Knobs, learnt: Sequence[MeasuredSetting], frames: Sequence[int], analyse: Analyse, blank: np.ndarray
) -> tuple[StreamReport, ...]:
    """The reports of all strategies on the same frames, the golden one first.  `learnt` as in `run_reprofiled`."""
    return (
        run_fixed("golden", GOLDEN, frames, analyse, blank),
        run_fixed("fixed, as learnt", cheapest(learnt, policy.target, policy.cost), frames, analyse, blank),
        run_reprofiled("reprofiled", policy, learnt, frames, analyse, blank),
        run_oracle("oracle", policy, knobs.settings, survey(knobs.views, frames, analyse), blank),
    )


def survey(views: Sequence[FrameView], frames: Sequence[int], analyse: Analyse) -> AnalysesByView:
    """Analyse every frame with every view."""
    return {view: [analyse(view, frame) for frame in frames] for view in views}


def run_fixed(name: str, setting: KnobSetting, frames: Sequence[int], analyse: Analyse, blank: np.ndarray) -> StreamReport:
    """Use one fixed setting."""
    analyses, reports = _follow(setting, frames, analyse, blank)
    return StreamReport(name=name, reports=np.stack(reports), analyses=tuple(analyses), num_profiling=0, settings=(setting,))


def run_reprofiled(
    name: str, policy: Reprofiling, learnt: Sequence[MeasuredSetting], frames: Sequence[int], analyse: Analyse, blank: np.ndarray
) -> StreamReport:
    """Measure settings on the first frames of each window, and use the cheapest accurate one for the rest.

    The first frames are reported with the golden setting.  `learnt`: measurements of all settings on earlier frames, for the first
    candidates.
    """
    kept = most_promising(learnt, policy)
    num_profiling = 0
    analyses = list[Analysis]()
    reports = list[np.ndarray]()
    chosen = list[KnobSetting]()
    for number, window in enumerate(policy.windows(len(frames))):
        now = [frames[index] for index in window]
        head = now[: policy.calibration]
        tail = now[policy.calibration :]
        everything = number > 0 and number % policy.full_every == 0
        candidates = tuple(each.setting for each in learnt) if everything else kept
        by_view = survey(tuple(dict.fromkeys((GOLDEN.view, *(each.view for each in candidates)))), head, analyse)
        measured = measure(candidates, by_view, reports[-1] if reports else blank)
        kept = most_promising(measured, policy) if everything else kept
        chosen.append(cheapest(measured, policy.target, policy.cost))
        profiling = [each for given in by_view.values() for each in given]
        num_profiling += len(profiling)
        reports += hold_last([each.occupied for each in by_view[GOLDEN.view]], reports[-1] if reports else blank)
        followed, reported = _follow(chosen[-1], tail, analyse, reports[-1])
        analyses += [*profiling, *followed]
        reports += reported
    return StreamReport(name=name, reports=np.stack(reports), analyses=tuple(analyses), num_profiling=num_profiling, settings=tuple(chosen))


def run_oracle(name: str, policy: Reprofiling, settings: Sequence[KnobSetting], by_view: AnalysesByView, blank: np.ndarray) -> StreamReport:
    """Use the best setting of each window, known in advance and measured for free: a bound for all policies."""
    analyses = list[Analysis]()
    reports = list[np.ndarray]()
    chosen = list[KnobSetting]()
    for window in policy.windows(len(by_view[GOLDEN.view])):
        now = {view: given[window.start : window.stop] for view, given in by_view.items()}
        setting = cheapest(measure(settings, now, blank), policy.target, policy.cost)
        followed, reported = _follow(setting, range(len(window)), lambda view, index, now=now: now[view][index], blank)  # type: ignore[misc]
        analyses = [*analyses, *followed]
        reports = [*reports, *reported]
        chosen = [*chosen, setting]
    return StreamReport(name=name, reports=np.stack(reports), analyses=tuple(analyses), num_profiling=0, settings=tuple(chosen))


def _follow(setting: KnobSetting, frames: Sequence[int], analyse: Analyse, before: np.ndarray) -> tuple[list[Analysis], list[np.ndarray]]:
    """(analyses, reports) of one setting."""
    analyses = [analyse(setting.view, frame) for frame in frames[:: setting.interval]]
    return analyses, follow(setting, analyses, len(frames), before)
