"""The runs in a work folder, and their tables."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import fmean, median

import msgspec
from scipy import stats

from benchmarks.busy_site.play import Played
from benchmarks.busy_site.situations import SITUATIONS
from benchmarks.busy_site.systems import RIVALS, SYSTEMS


class SiteRun(msgspec.Struct):
    """One system in one situation, with one seed."""

    system: str
    situation: str
    seed: int
    bound: float
    played: Played
    predicted: float | None = None
    """Percent in time by `drlctl evaluate --site`, from this call's runs of the row.  The last run has it, if the records suffice."""

    def count_right(self) -> float:
        """Percent of the requests that got the untouched model's answer in time."""
        return 100 * fmean(reply.is_in_time and reply.is_same for reply in self.played.replies)

    def find_median_ms(self) -> float:
        return 1e3 * median([reply.latency_s for reply in self.played.replies if reply.is_in_time] or [float("nan")])

    def describe(self) -> str:
        played = self.played
        num_changed = sum(reply.is_in_time and not reply.is_same for reply in played.replies)
        up_kb, down_kb = (num_bytes / len(played.replies) / 1e3 for num_bytes in (played.up_bytes, played.down_bytes))
        return (
            f"{self.system}, {self.situation}, seed {self.seed}: {self.count_right():.1f} % of at most {100 * self.bound:.1f},"
            f" {num_changed} changed, {self.find_median_ms():.0f} ms, {up_kb:.1f} kB up, {down_kb:.1f} down, steal {played.steal:.1%}"
            + (f", predicted {self.predicted:.1f} %" if self.predicted is not None else "")
        )


def read_runs(folder: Path) -> list[SiteRun]:
    return [msgspec.json.decode(path.read_bytes(), type=SiteRun) for path in sorted(folder.glob("*.json"))]


def format_mean(values: Sequence[float]) -> str:
    """The mean, and from three seeds on its 95 % interval."""
    if len(values) < 3:
        return f"{fmean(values):.1f}" if values else ""
    return f"{fmean(values):.1f} ± {stats.t.ppf(0.975, len(values) - 1) * stats.sem(values):.1f}"


def print_table(runs: Sequence[SiteRun], measure: Callable[[SiteRun], float], *, with_bound: bool = False) -> None:
    systems = [name for name in SYSTEMS if any(run.system == name for run in runs)]
    header = ["situation", *systems, *["bound"] * with_bound]
    print(f"\n| {' | '.join(header)} |\n{'|---' * len(header)}|")
    for situation in SITUATIONS:
        if row := [run for run in runs if run.situation == situation]:
            cells = [format_mean([measure(run) for run in row if run.system == name]) for name in systems]
            if with_bound:
                cells.append(f"{100 * fmean({run.seed: run.bound for run in row}.values()):.1f}")
            print(f"| {situation} | {' | '.join(cells)} |")


def print_verdict(runs: Sequence[SiteRun]) -> None:
    """Compare drlctl with the rivals.  A rival counts in a row if it has played all of drlctl's seeds there."""
    right = {(run.system, run.situation, run.seed): run.count_right() for run in runs}
    right |= {("bound", run.situation, run.seed): 100 * run.bound for run in runs if run.system == "drlctl"}
    rows = {}
    for situation in SITUATIONS:
        seeds = [run.seed for run in runs if (run.system, run.situation) == ("drlctl", situation)]
        rivals = [name for name in RIVALS if all((name, situation, seed) in right for seed in seeds)]
        if seeds and rivals:
            rows[situation] = {name: fmean(right[name, situation, seed] for seed in seeds) for name in (*rivals, "drlctl", "bound")}
    if not rows:
        return
    lead, situation = min((row["drlctl"] - max(row.get(name, 0) for name in RIVALS), situation) for situation, row in rows.items())
    print(f"\ndrlctl's worst row is {situation}, with {lead:+.1f} points against the best rival there.")
    in_all_rows = [name for name in ("drlctl", *RIVALS, "bound") if all(name in row for row in rows.values())]
    means = ", ".join(f"{name} {fmean(row[name] for row in rows.values()):.1f}" for name in in_all_rows)
    print(f"Means of {len(rows)} rows: {means}.")
