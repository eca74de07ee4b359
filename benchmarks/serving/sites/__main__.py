"""Generated sites: the share of requests on time with drlctl, and with the best fixed placement.

    python -m benchmarks.serving.sites --first 300000 --count 200
    python -m benchmarks.serving.sites gpu-1.2x full-uplink 300042

SIMULATED (physics.py), with drlctl's real state machines and no settings. The rival is tuned for
each site, on other requests than it is judged on (rival.py). A site takes about 10 CPU-seconds.
Sites from 200000 on include outages. Those up to 219999 have been used; judge a change on others.
"""

from __future__ import annotations

import argparse
import logging
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from statistics import fmean
from typing import NamedTuple

from benchmarks.serving.sites.busy import BUSY_SITES
from benchmarks.serving.sites.generator import NAMED_SITES, RECOVERY_S, draw_site
from benchmarks.serving.sites.nodes import play_drlctl
from benchmarks.serving.sites.rival import play_rival, tune_rival
from benchmarks.tables import Recorder, Share, TableWriter
from drlctl.runtime.host.limits import count_usable_cores

BY_NAME = NAMED_SITES | BUSY_SITES
TUNING_SEED, TEST_SEED = 0, 1
TOLERANCE_POINTS = 3.0
NUM_WORST = 5


class SiteScore(NamedTuple):
    """The percentages of a site's requests that were on time."""

    site: str
    rival: float
    hard: float
    soft: float
    lead: float
    """drlctl, with the kind of deadline that the site has drawn, minus the rival."""
    recovery: float | None
    """From RECOVERY_S after the disturbance: drlctl, minus drlctl on the undisturbed site."""


def judge(name: str) -> SiteScore:
    logging.disable(logging.WARNING)
    site = draw_site(int(name)) if name.isdecimal() else BY_NAME[name]
    rival = play_rival(site, tune_rival(site, TUNING_SEED), TEST_SEED)
    hard = play_drlctl(site._replace(has_hard_deadlines=True), TEST_SEED)
    soft = play_drlctl(site._replace(has_hard_deadlines=False), TEST_SEED)
    own = hard if site.has_hard_deadlines else soft

    recovery = None
    if site.disturbance is not None:
        calm = play_drlctl(site._replace(disturbance=None), TEST_SEED)
        from_s = site.disturbance.end_s + RECOVERY_S
        recovery = own.compute_on_time_percent(from_s) - calm.compute_on_time_percent(from_s)

    return SiteScore(
        site=name,
        rival=rival.compute_on_time_percent(),
        hard=hard.compute_on_time_percent(),
        soft=soft.compute_on_time_percent(),
        lead=own.compute_on_time_percent() - rival.compute_on_time_percent(),
        recovery=recovery,
    )


def add_summary(table: TableWriter, comparison: str, points: dict[str, float]) -> None:
    if not points:
        return
    num_close = sum(each >= -TOLERANCE_POINTS for each in points.values())
    worst = sorted(points, key=points.__getitem__)[:NUM_WORST]
    close = Share(num_close, len(points))
    table.add(comparison, fmean(points.values()), close, points[worst[0]], ", ".join(worst))


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("sites", nargs="*", help=f"numbers, or {', '.join(BY_NAME)}")
    parser.add_argument("--first", type=int, default=300_000, help="the first site's number")
    parser.add_argument("--count", type=int, default=20)
    given = parser.parse_args()
    names = given.sites or [str(given.first + index) for index in range(given.count)]
    if unknown := [name for name in names if not (name.isdecimal() or name in BY_NAME)]:
        parser.error(f"expected a number or one of {', '.join(BY_NAME)}, got {unknown[0]}")

    recorder = Recorder()
    table = recorder.start_table(
        "sites-each",
        "SIMULATED requests on time, in percent",
        dict.fromkeys(SiteScore._fields, ".1f") | {"lead": "+.1f", "recovery": "+.1f"},
    )
    scores = []
    with ProcessPoolExecutor(count_usable_cores(), get_context("fork")) as pool:
        for score in pool.map(judge, names):
            scores.append(score)
            table.add(*score)

    table = recorder.start_table(
        "sites",
        "SIMULATED difference in SLO attainment, in points",
        {
            "comparison": "",
            "mean": "+.1f",
            f"at most {TOLERANCE_POINTS:g} points behind": "",
            "worst": "+.1f",
            "worst sites": "",
        },
    )
    soft_leads = {each.site: each.soft - each.hard for each in scores}
    recoveries = {each.site: each.recovery for each in scores if each.recovery is not None}
    add_summary(table, "drlctl against the rival", {each.site: each.lead for each in scores})
    add_summary(table, "a soft SLO against hard deadlines", soft_leads)
    add_summary(table, f"from {RECOVERY_S:g} s after a disturbance, against none", recoveries)


if __name__ == "__main__":
    main()
