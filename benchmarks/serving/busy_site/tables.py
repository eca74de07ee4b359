"""The tables of the runs in a work folder."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from statistics import fmean

from msgspec.structs import replace

from benchmarks.serving.busy_site.results import SiteRun, compute_margin, pair_runs
from benchmarks.serving.busy_site.situations import SITUATIONS
from benchmarks.serving.busy_site.systems import DEGRADING, FIXED_CUTS, SYSTEMS
from benchmarks.tables import Cell, Margin, Recorder

Measure = Callable[[SiteRun], float]
Pairs = Sequence[tuple[SiteRun, SiteRun]]
"""The runs of drlctl and of its rival in one situation, for each seed."""

LABELS = {
    "near": "near capacity",
    "over": "lasting overload",
    "bursts": "bursts of twelve",
    "mobile": "mobile link with outages",
    "thin": "large images over 1.5 Mbit/s",
    "noisy": "noisy neighbours on the server",
    "faults": "server frozen, then killed",
    "two-servers": "two servers",
    "three-devices": "three devices",
    "flapping": "flapping server",
    "fast-device": "fast device, slow server",
    "mixed": "mixed sizes and deadlines",
    "2x": "2x capacity",
    "3x": "3x capacity",
}
"""Situation -> its label in the tables for the documentation, if its name does not suffice."""
SHARES: dict[str, Measure] = {
    "on time": SiteRun.count_on_time,
    "exact": SiteRun.count_exact,
    "goodput": SiteRun.find_goodput,
}
"""The percentages by which graceful degradation is judged."""


def write_tables(recorder: Recorder, runs: Sequence[SiteRun]) -> None:
    """Print and save all tables for which there are runs."""
    if others := {run.commit for run in runs} - {recorder.provenance.commit}:
        commits = ", ".join(sorted(commit[:8] or "unknown" for commit in others))
        note = f"It reuses runs of other commits: {commits}."
        recorder.provenance = replace(recorder.provenance, note=note)

    write_all_systems(recorder, runs)
    write_load_balancer(recorder, runs)
    for system, rival in DEGRADING.items():
        write_degradation(recorder, runs, system, rival)
    write_privacy_and_detector(recorder, runs)


def summarise(values: Sequence[float]) -> Cell:
    """The mean over the seeds, and from three seeds on its 95 % interval."""
    if not values:
        return None
    if any(map(math.isnan, values)):
        return "no response on time"
    margin = compute_margin(values)
    return Margin(fmean(values), margin) if margin else fmean(values)


def write_all_systems(recorder: Recorder, runs: Sequence[SiteRun]) -> None:
    """A table for each measure, with a column for each system."""

    def write(name: str, title: str, chosen: Sequence[SiteRun], measure: Measure) -> None:
        write_by_system(recorder, f"busy-site-{name}", title, chosen, measure)

    title = "Requests with the untouched model's response on time, in percent"
    write_by_system(recorder, "busy-site", title, runs, SiteRun.count_correct, with_bound=True)
    write("latency", "Median latency of responses on time, in ms", runs, SiteRun.find_median_ms)
    title = "CPU time of the devices for each request, including their inference, in ms"
    write("cpu", title, runs, SiteRun.find_device_cpu_ms)

    mixed = [run for run in runs if run.situation == "mixed"]
    write("urgent", "Urgent requests on time, in percent", mixed, SiteRun.count_urgent)
    faults = [run for run in runs if run.situation == "faults"]
    title = "Time from the restart of a killed server to its first response on time, in s"
    write("restart", title, faults, SiteRun.find_restart_s)

    degrading_systems = (*DEGRADING, *DEGRADING.values(), "script-shrink")
    degrading = [run for run in runs if run.system in degrading_systems]
    for name, measure in (SHARES | {"full accuracy": SiteRun.find_full_accuracy}).items():
        title = f"Systems that degrade: {name}, in percent of all requests"
        write(name.replace(" ", "-"), title, degrading, measure)


def write_by_system(
    recorder: Recorder,
    name: str,
    title: str,
    runs: Sequence[SiteRun],
    measure: Measure,
    *,
    with_bound: bool = False,
) -> None:
    if not runs:
        return
    systems = [system for system in SYSTEMS if any(run.system == system for run in runs)]
    headings = ["situation", *systems, *["bound"] * with_bound]
    table = recorder.start_table(name, title, dict.fromkeys(headings, ".1f"))
    for situation in SITUATIONS:
        if row := [run for run in runs if run.situation == situation]:
            cells = [
                summarise([measure(run) for run in row if run.system == system])
                for system in systems
            ]
            if with_bound:
                cells.append(100 * fmean({run.seed: run.bound for run in row}.values()))
            table.add(situation, *cells)


def average_each_side(pairs: Pairs, measure: Measure) -> list[float]:
    """The means of the rival and of drlctl."""
    own, rival = zip(*pairs, strict=True)
    return [fmean(map(measure, rival)), fmean(map(measure, own))]


def list_leads(pairs: Pairs, measure: Measure) -> list[float]:
    return [measure(own) - measure(rival) for own, rival in pairs]


def write_load_balancer(recorder: Recorder, runs: Sequence[SiteRun]) -> None:
    """Compare drlctl with the HAProxy that is tuned for each situation, and with its prediction."""
    if not (pairs := pair_runs(runs, "drlctl", "haproxy-tuned")):
        return
    table = recorder.start_table(
        "load-balancer",
        "Requests that got the full model's prediction on time, in percent, with 95 % intervals",
        {"situation": "", "requests a second": ".2g", "HAProxy": ".1f", "drlctl": ".1f"}
        | {"drlctl's lead": "+.1f", "drlctl, as predicted": ".1f"},
    )
    means = []
    for situation in filter(pairs.__contains__, SITUATIONS):
        both = pairs[situation]
        means.append(average_each_side(both, SiteRun.count_correct))
        lead = summarise(list_leads(both, SiteRun.count_correct))
        predicted = next((own.predicted for own, _ in both if own.predicted is not None), None)
        rate_per_s = SITUATIONS[situation].rate_per_s
        table.add(LABELS.get(situation, situation), rate_per_s, *means[-1], lead, predicted)

    rival, own = map(fmean, zip(*means, strict=True))
    table.add("mean", None, rival, own, own - rival, None)


def write_degradation(recorder: Recorder, runs: Sequence[SiteRun], system: str, rival: str) -> None:
    """Compare a site that degrades with the HAProxy that has the same variants."""
    if not (pairs := pair_runs(runs, system, rival)):
        return
    full_accuracy = fmean(own.find_full_accuracy() for both in pairs.values() for own, _ in both)
    headings = [f"{share}: {side}" for share in SHARES for side in ("HAProxy", "drlctl")]
    table = recorder.start_table(
        system,
        f"Percent of all requests, with 95 % intervals; the full model is correct for"
        f" {full_accuracy:.1f} %",
        dict.fromkeys(["situation", *headings], ".1f") | {"drlctl's lead in goodput": "+.1f"},
    )
    rows = []
    for situation in filter(pairs.__contains__, SITUATIONS):
        both = pairs[situation]
        shares = [mean for measure in SHARES.values() for mean in average_each_side(both, measure)]
        leads = list_leads(both, SiteRun.find_goodput)
        rows.append([*shares, fmean(leads)])
        table.add(LABELS.get(situation, situation), *shares, summarise(leads))

    table.add("mean", *map(fmean, zip(*rows, strict=True)))


def write_privacy_and_detector(recorder: Recorder, runs: Sequence[SiteRun]) -> None:
    """Compare drlctl with its best rival under a privacy limit, and with a detector."""
    figures: dict[str, Cell] = {}
    for situation, label, rivals, rival_label in (
        ("private", "under a privacy limit", FIXED_CUTS, "the best fixed partition point"),
        ("detector-1x", "a detector at capacity", ("haproxy-tuned",), "HAProxy"),
    ):
        percents = defaultdict(list)
        for run in runs:
            if run.situation == situation:
                percents[run.system].append(run.count_correct())

        of_rivals = [percents[name] for name in rivals if name in percents]
        if of_rivals and "drlctl" in percents:
            figures[f"{label}: on time with drlctl, %"] = summarise(percents["drlctl"])
            best = max(of_rivals, key=fmean)
            figures[f"{label}: on time with {rival_label}, %"] = summarise(best)

    if figures:
        recorder.save_figures("privacy-and-detector", "The site beside a load balancer", figures)
