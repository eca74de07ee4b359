"""The runs in a work folder, and drlctl's targets in them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median

import msgspec
from scipy import stats

from benchmarks.serving.busy_site.play import Played
from benchmarks.serving.busy_site.situations import SITUATIONS
from benchmarks.serving.busy_site.systems import RIVALS, SINGLE_TUNINGS

MAX_POINTS_BEHIND = 2.0
MIN_URGENT_PERCENT = 95.0
MAX_QUIET_RATIO = 1.05
MAX_RESTART_RATIO = 1.5


class SiteRun(msgspec.Struct):
    """One system in one situation, with one seed."""

    system: str
    situation: str
    seed: int
    bound: float
    played: Played
    predicted: float | None = None
    """Percent in time by `drlctl evaluate --site`, from this call's runs of the row.

    The last run has it, if the records suffice.
    """
    commit: str = ""
    """A work folder can have runs of several commits."""

    def count_correct(self) -> float:
        """Percent of the requests that got the untouched model's response in time."""
        return 100 * fmean(reply.is_on_time and reply.is_same for reply in self.played.replies)

    def count_on_time(self) -> float:
        return 100 * fmean(reply.is_on_time for reply in self.played.replies)

    def count_exact(self) -> float:
        """Percent of the requests with a response on time that says it is exact, and is."""
        return 100 * fmean(
            reply.is_on_time and reply.is_same and reply.details["exact"]
            for reply in self.played.replies
        )

    def find_goodput(self) -> float:
        return 100 * fmean(reply.is_on_time * reply.score for reply in self.played.replies)

    def find_full_accuracy(self) -> float:
        return 100 * fmean(reply.full_score for reply in self.played.replies)

    def find_median_ms(self) -> float:
        return 1e3 * median(
            [reply.latency_s for reply in self.played.replies if reply.is_on_time] or [float("nan")]
        )

    def count_urgent(self) -> float:
        return 100 * fmean(
            reply.is_on_time and reply.is_same for reply in self.played.replies if reply.is_urgent
        )

    def find_device_cpu_ms(self) -> float:
        return 1e3 * self.played.device_cpu_s / len(self.played.replies)

    def find_restart_s(self) -> float:
        """Time from the start of the killed server to its first response on time.

        The result is NaN if there was none.
        """
        (started_s,) = (
            fault.end_s for fault in SITUATIONS[self.situation].faults if fault.kind == "killed"
        )
        on_time = [reply for reply in self.played.replies if reply.is_on_time]
        ends_s = [
            reply.at_s + reply.latency_s
            for reply in on_time
            if reply.details["computed_on"] in ("first", "edge", "device+edge")
        ]
        return min((end_s - started_s for end_s in ends_s if end_s > started_s), default=math.nan)

    def describe(self) -> str:
        played = self.played
        num_changed = sum(reply.is_on_time and not reply.is_same for reply in played.replies)
        up_kb, down_kb = (
            num_bytes / len(played.replies) / 1e3
            for num_bytes in (played.up_bytes, played.down_bytes)
        )
        return (
            f"{self.system}, {self.situation}, seed {self.seed}: {self.count_correct():.1f} % of"
            f" at most {100 * self.bound:.1f}, {num_changed} changed,"
            f" {self.find_median_ms():.0f} ms, {up_kb:.1f} kB up, {down_kb:.1f} down, steal"
            f" {played.steal:.1%}, goodput {self.find_goodput():.1f} of"
            f" {self.find_full_accuracy():.1f}"
        ) + (f", predicted {self.predicted:.1f} %" if self.predicted is not None else "")


def read_runs(folder: Path) -> list[SiteRun]:
    return [
        msgspec.json.decode(path.read_bytes(), type=SiteRun)
        for path in sorted(folder.glob("*.json"))
    ]


def compute_margin(values: Sequence[float]) -> float:
    """Half the width of the mean's 95 % interval; 0 with fewer than three seeds."""
    return (
        float(stats.t.ppf(0.975, len(values) - 1) * stats.sem(values)) if len(values) >= 3 else 0.0
    )


def pair_runs(
    runs: Sequence[SiteRun], system: str, rival: str
) -> dict[str, list[tuple[SiteRun, SiteRun]]]:
    """Situation -> the runs of a system and of its rival, for each seed that both have played."""
    of_rival = {(run.situation, run.seed): run for run in runs if run.system == rival}
    pairs: dict[str, list[tuple[SiteRun, SiteRun]]] = {}
    for run in runs:
        if run.system == system and (run.situation, run.seed) in of_rival:
            pairs.setdefault(run.situation, []).append((run, of_rival[run.situation, run.seed]))
    return pairs


def print_verdict(runs: Sequence[SiteRun]) -> None:
    """Compare drlctl with the rivals.

    A rival counts in a row if it has played all of drlctl's seeds there.
    """
    right = {(run.system, run.situation, run.seed): run.count_correct() for run in runs}
    right |= {
        ("bound", run.situation, run.seed): 100 * run.bound
        for run in runs
        if run.system == "drlctl"
    }
    rows = {}
    for situation in SITUATIONS:
        seeds = [run.seed for run in runs if (run.system, run.situation) == ("drlctl", situation)]
        rivals = [
            name for name in RIVALS if all((name, situation, seed) in right for seed in seeds)
        ]
        if seeds and rivals:
            rows[situation] = {
                name: fmean(right[name, situation, seed] for seed in seeds)
                for name in (*rivals, "drlctl", "bound")
            }

    if not rows:
        return
    lead, situation = min(
        (row["drlctl"] - max(row.get(name, 0) for name in RIVALS), situation)
        for situation, row in rows.items()
    )
    print(
        f"\ndrlctl's worst row is {situation}, with {lead:+.1f} points against the best rival"
        " there."
    )
    in_all_rows = [
        name for name in ("drlctl", *RIVALS, "bound") if all(name in row for row in rows.values())
    ]
    means = ", ".join(
        f"{name} {fmean(row[name] for row in rows.values()):.1f}" for name in in_all_rows
    )
    print(f"Means of {len(rows)} rows: {means}.")
    if singles := [name for name in in_all_rows if name in SINGLE_TUNINGS]:
        best = max(singles, key=lambda name: fmean(row[name] for row in rows.values()))
        print(
            f"The best single HAProxy configuration of {len(singles)} is {best}:"
            f" {SINGLE_TUNINGS[best]}."
        )


def print_targets(runs: Sequence[SiteRun]) -> None:
    """Check drlctl against the HAProxy that is tuned for each row, on their common seeds."""
    pairs = pair_runs(runs, "drlctl", "haproxy-tuned")
    if not pairs:
        return

    def report(target: str, found: str, *, is_met: bool) -> None:
        print(f"{'met' if is_met else 'MISSED'}: {target} ({found})")

    leads = {
        row: [own.count_correct() - rival.count_correct() for own, rival in both]
        for row, both in pairs.items()
    }
    behind = [
        row
        for row, points in leads.items()
        if fmean(points) + compute_margin(points) < -MAX_POINTS_BEHIND
    ]
    report(
        f"no row is clearly more than {MAX_POINTS_BEHIND:g} points behind",
        ", ".join(behind) or "none",
        is_met=not behind,
    )
    mean_lead = fmean(map(fmean, leads.values()))
    report("the mean is ahead", f"{mean_lead:+.1f}", is_met=mean_lead > 0)
    if "mixed" in pairs:
        urgent = fmean(own.count_urgent() for own, _ in pairs["mixed"])
        report(
            f"{MIN_URGENT_PERCENT:g} % of the urgent requests are on time",
            f"{urgent:.1f}",
            is_met=urgent >= MIN_URGENT_PERCENT,
        )
    for row, name, measure, limit in (
        ("quiet", "the quiet median", SiteRun.find_median_ms, MAX_QUIET_RATIO),
        ("faults", "a restart", SiteRun.find_restart_s, MAX_RESTART_RATIO),
    ):
        if row in pairs:
            ratio = fmean(measure(own) for own, _ in pairs[row]) / fmean(
                measure(rival) for _, rival in pairs[row]
            )
            target = f"{name} takes at most {limit:g} times as long"
            report(target, f"{ratio:.2f}", is_met=ratio <= limit)
