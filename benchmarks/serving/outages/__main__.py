"""Generated outages: the failed requests of drlctl with --degrade, and of hand-written fallbacks.

    python -m benchmarks.serving.outages TRACES LADDER --first 10000 --count 50

SIMULATED, with drlctl's real state machines and no settings. A request fails if it is late or lost,
or if its prediction differs from the full model's. The fallbacks are tuned on the same links, but
on other requests than they are judged on. A situation takes about 2 CPU-seconds.
Situations below 200, and from 1000 to 11199, have been used. Judge a change on others.
"""

from __future__ import annotations

import argparse
import logging
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean

import numpy as np

from benchmarks.serving.outages.clairvoyant import plan_clairvoyantly
from benchmarks.serving.outages.ladder import read_ladder
from benchmarks.serving.outages.nodes import play_drlctl
from benchmarks.serving.outages.physics import OutagePhysics, Score
from benchmarks.serving.outages.rivals import Fallback, list_fallbacks, play_fallback
from benchmarks.serving.outages.situations import Situation, draw_situation, load_traces
from benchmarks.tables import Interval, Recorder, Share
from drlctl.runtime.host.limits import count_usable_cores

TUNING_SEED, TEST_SEED = 0, 1
NUM_RESAMPLES = 2000


def judge_drlctl(situation: Situation) -> Score:
    logging.disable(logging.WARNING)
    return play_drlctl(situation, TEST_SEED).score()


def judge_clairvoyant(situation: Situation) -> Score:
    return plan_clairvoyantly(OutagePhysics(situation, TEST_SEED))


def rate_fallbacks(situation: Situation) -> dict[Fallback, float]:
    """The cost of each setting. As in `drlctl evaluate`, a miss counts twice."""
    scores = {
        fallback: play_fallback(situation, fallback, TUNING_SEED).score()
        for fallback in list_fallbacks(situation.ladder)
    }
    return {
        fallback: each.failed_percent + each.missed_percent for fallback, each in scores.items()
    }


def judge_rivals(
    situations: Sequence[Situation], costs: Sequence[dict[Fallback, float]]
) -> dict[str, list[Score]]:
    """The scores of the four rivals. A patient one may also choose the settings of a plain one."""
    rivals = {}
    plain = [each for each in costs[0] if not each.is_patient]
    for kind, settings in (("fallback", plain), ("patient fallback", list(costs[0]))):
        once = min(settings, key=lambda setting: sum(each[setting] for each in costs))
        rivals[f"{kind}, tuned once"] = [once] * len(situations)
        rivals[f"{kind}, tuned for each"] = [min(settings, key=each.__getitem__) for each in costs]
    return {
        name: [
            play_fallback(*pair, TEST_SEED).score() for pair in zip(situations, tuned, strict=True)
        ]
        for name, tuned in rivals.items()
    }


def compare_failures(own: Sequence[Score], rival: Sequence[Score]) -> Interval:
    """The ratio of the failures, with its 95 % bootstrap interval over the situations."""
    failed = np.array([[each.failed_percent for each in scores] for scores in (own, rival)])
    resampled = np.random.default_rng(0).integers(len(own), size=(NUM_RESAMPLES, len(own)))
    own_sums, rival_sums = failed[:, resampled].sum(axis=2)
    low, high = np.percentile(own_sums / rival_sums, [2.5, 97.5])
    return Interval(float(failed[0].sum() / failed[1].sum()), float(low), float(high))


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("traces", type=Path, help="a folder of measured traces (situations.py)")
    parser.add_argument("ladder", type=Path, help="a table of images (ladder.py)")
    parser.add_argument("--first", type=int, default=9000, help="the first situation's number")
    parser.add_argument("--count", type=int, default=20)
    given = parser.parse_args()
    if not load_traces(given.traces):
        parser.error(f"expected *.jsonl.gz files with wireless traces of 30 s in {given.traces}")

    recorder = Recorder()
    ladder = read_ladder(given.ladder)
    numbers = range(given.first, given.first + given.count)
    situations = [draw_situation(number, ladder, given.traces) for number in numbers]
    with ProcessPoolExecutor(count_usable_cores(), get_context("fork")) as pool:
        own = list(pool.map(judge_drlctl, situations))
        rivals = judge_rivals(situations, list(pool.map(rate_fallbacks, situations)))
        clairvoyant = list(pool.map(judge_clairvoyant, situations))

    table = recorder.start_table(
        "outages",
        f"SIMULATED, {len(situations)} situations with"
        f" {sum(each.num_requests for each in own)} requests",
        {
            "system": "",
            "failed, %": ".1f",
            "missed, %": ".2f",
            "evenly spaced frames missed": "",
            "drlctl's failures relative to it (95% CI)": ".2f",
        },
    )
    is_even = [each.is_evenly_spaced and each.keeps_up for each in situations]
    for name, scores in (rivals | {"drlctl": own, "clairvoyant": clairvoyant}).items():
        even = [score for score, counts in zip(scores, is_even, strict=True) if counts]
        table.add(
            name,
            fmean(each.failed_percent for each in scores),
            fmean(each.missed_percent for each in scores),
            Share(sum(each.num_missed for each in even), sum(each.num_requests for each in even)),
            None if scores is own else compare_failures(own, scores),
        )


if __name__ == "__main__":
    main()
