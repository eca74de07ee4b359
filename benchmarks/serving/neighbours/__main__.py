"""Six slow cameras with bursts: their failures alone, and when they compute for each other.

    python -m benchmarks.serving.neighbours --first 1000 --count 4
    python -m benchmarks.serving.neighbours --live

SIMULATED (cameras.py), with drlctl's real state machines and the pretrained policy. A request fails
if it is late or lost, or differs from the full model's prediction. A seed takes about 60
CPU-seconds. Seeds below 100, and from 7000 to 8003, have been used for development. `--live` runs
three joined devices on this host instead (live.py).
"""

from __future__ import annotations

import argparse
import logging
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

from benchmarks.serving.neighbours.cameras import LADDERS, Cameras, Run, play
from benchmarks.serving.neighbours.live import measure_live
from benchmarks.tables import Recorder
from drlctl.runtime.host.limits import count_usable_cores

SITUATIONS = {
    "bursts 20% of the time": Cameras(0.2),
    "bursts 50% of the time": Cameras(0.5),
    "full load": Cameras(1.0),
    "bursts 50%, server behind 0.5 Mbit/s": Cameras(0.5, uplink_mbit=0.5),
    "bursts 50%, server behind 50 Mbit/s": Cameras(0.5, uplink_mbit=50.0),
}


def play_pair(cameras: Cameras, seed: int) -> tuple[Run, Run]:
    """The same requests on devices that are alone, and on devices that share."""
    logging.disable(logging.WARNING)
    return play(cameras, seed, shares=False), play(cameras, seed, shares=True)


def summarise(runs: Sequence[Run]) -> tuple[float, int]:
    """The percentage of all requests that have failed, and the number that have missed the SLO."""
    scores = [run.score for run in runs]
    weighted = sum(each.failed_percent * each.num_requests for each in scores)
    num_requests = sum(each.num_requests for each in scores)
    return weighted / num_requests, sum(each.num_missed for each in scores)


def measure_simulated(recorder: Recorder, seeds: range, duration_s: float) -> None:
    table = recorder.start_table(
        "neighbours",
        "SIMULATED requests of six cameras",
        {
            "load": "",
            "fastest variant": "",
            "requests": "d",
            "% failed alone": ".1f",
            "% failed sharing": ".1f",
            "missed alone": "d",
            "missed sharing": "d",
            "% from a neighbour": ".0f",
        },
    )
    with ProcessPoolExecutor(count_usable_cores(), get_context("fork")) as pool:
        for name, usual in SITUATIONS.items():
            for ladder in LADDERS:
                cameras = usual._replace(ladder=ladder, duration_s=duration_s)
                alone, sharing = zip(*pool.map(partial(play_pair, cameras), seeds), strict=True)
                num_requests = sum(run.score.num_requests for run in alone)
                failed, missed = zip(summarise(alone), summarise(sharing), strict=True)
                borrowed = 100 * sum(run.num_borrowed for run in sharing) / num_requests
                table.add(name, ladder, num_requests, *failed, *missed, borrowed)


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--first", type=int, default=1000, help="the first seed")
    parser.add_argument("--count", type=int, default=5, help="the number of seeds")
    parser.add_argument("--seconds", type=float, default=30.0, help="the length of each run")
    parser.add_argument("--live", action="store_true", help="run three devices on this host")
    given = parser.parse_args()
    if given.live:
        measure_live(Recorder(), given.first, given.seconds)
    else:
        measure_simulated(Recorder(), range(given.first, given.first + given.count), given.seconds)


if __name__ == "__main__":
    main()
