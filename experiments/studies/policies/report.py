"""The report of a run: report.html, one self-contained file, and its figures as PNG, PDF and SVG in plots/.

It is computed from the files of the run alone, so it can be written again at any time.
Importing this needs matplotlib, the `[report]` extra; MissingExtra says so otherwise.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec

from drlctl.agents.learned.bundle import MANIFEST_NAME
from drlctl.agents.training.folder import BUNDLE_NAME, CURVE_NAME, read_curve
from drlctl.envs.objective import Objective
from drlctl.experiments.output import page
from drlctl.experiments.output.style import COLUMN_INCHES
from drlctl.experiments.results.metrics import metrics_legend
from drlctl.experiments.results.records import read_records
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.policies.conclusions import Conclusions, conclude
from drlctl.experiments.studies.policies.cost_terms import cost_definition
from drlctl.experiments.studies.policies.figures import PLOTS, PlotData, write_figure
from drlctl.experiments.studies.policies.job_table import job_rows, job_table
from drlctl.experiments.studies.policies.report_tables import comparison_table, gap_table
from drlctl.experiments.studies.policies.summary import Summary, load_summary
from drlctl.experiments.studies.policies.table import difference_meaning
from drlctl.runtime.files import read_json, write_atomically
from drlctl.runtime.profiling.profile import load_profile

FIRST_PLOTS = ("cost", "difference", "load")
"""The figures above the table of all policies."""


def write_report(folder: RunFolder) -> Path:
    """Write report.html and the figures in plots/ into a run folder that has its summary; returns the report's path.

    Raises InvalidInput when the run's files are missing or corrupt, and OSError when it cannot be written.
    """
    summary = load_summary(folder.summary)
    curve = read_curve(folder.training / CURVE_NAME)
    scenario = folder.load_scenario()
    data = PlotData(
        summary=summary,
        records=read_records(folder.records),
        curve=curve,
        scores=_training_scores(folder),
        uplink=scenario.topology.uplink.rate if scenario.topology.uplink.emulated else None,
        profile=load_profile(folder.profile) if folder.profile.exists() else None,
    )
    figures: dict[str, str] = {}
    for plot in PLOTS:
        png = write_figure(folder.plots / plot.name, lambda plot=plot: plot.figure(data))  # type: ignore[misc]
        if png:
            figures[plot.name] = page.picture(png, plot.title, plot.caption)
    write_atomically(folder.report, render_report(summary, scenario.objective, data, figures).encode())
    return folder.report


class _Scores(msgspec.Struct, frozen=True):
    """The field of a bundle's manifest that is the same in every schema."""

    scores: dict[str, float] = {}


def _training_scores(folder: RunFolder) -> dict[str, float]:
    path = folder.training / BUNDLE_NAME / MANIFEST_NAME
    return read_json(path, _Scores, "a bundle's manifest").scores if path.exists() else {}


def render_report(summary: Summary, objective: Objective, data: PlotData, figures: dict[str, str]) -> str:
    """The whole document; `figures` maps a plot's name to its HTML."""
    first = [figures[name] for name in FIRST_PLOTS if name in figures]
    others = [figure for name, figure in figures.items() if name not in FIRST_PLOTS]
    sections = [
        _top(summary, objective, conclude(summary)),
        *([page.section("Cost", page.side_by_side(first))] if first else []),
        page.section("All policies", comparison_table(data), *_legend(summary)),
        *([page.section("The training job beside the requests", job_table(summary))] if job_rows(summary) else []),
        *([page.section("Latency, decisions and training", page.side_by_side(others))] if others else []),
        *([page.section("Simulator against live system", *_gap(summary))] if summary.sim_to_live is not None else []),
        page.section("Files of this run", *_files(summary)),
    ]
    return page.page(f"drlctl: {summary.scenario} ({summary.run})", sections)


def _top(summary: Summary, objective: Objective, conclusions: Conclusions) -> str:
    parts = [
        f"<header>{page.heading(f'Offloading policies on {summary.scenario}')}",
        page.paragraph(summary.description, "soft") if summary.description else "",
        page.paragraph(
            f"{len(summary.policies)} policies, {len(summary.seeds)} episodes of {summary.requests_per_episode} requests each."
            " All policies had the same arrivals, pictures and links."
        ),
        page.paragraph(f"Cost of a request = {cost_definition(objective)}. Lower is better."),
        "</header>",
        page.paragraph(conclusions.headline, "headline"),
        *([page.bullets(conclusions.differences)] if conclusions.differences else []),
    ]
    if summary.comparison is not None:
        parts.append(
            page.side_by_side(
                (
                    page.card(f"Where {summary.learned} is better", page.bullets(conclusions.wins, "Nowhere."), "good"),
                    page.card(f"Where {summary.learned} is not better", page.bullets(conclusions.losses, "Nowhere."), "bad"),
                )
            )
        )
    parts.append(f'<div class="note"><h3>Conditions and limits</h3>{page.bullets(conclusions.caveats)}</div>')
    return "\n".join(parts)


def _legend(summary: Summary) -> Sequence[str]:
    return (
        *(page.paragraph(f"{line}.", "soft") for line in difference_meaning(summary)),
        page.paragraph(f"{summary.method}. Underlined: the best value of a column.", "soft"),
        page.facts(metrics_legend("report")),
    )


def _gap(summary: Summary) -> Sequence[str]:
    gap = summary.sim_to_live
    if gap is None:
        return ()
    lines = [f"{gap.num_compared} requests were answered both live and in the simulator, with the same decisions."]
    if gap.latency_median_abs_pct_error is not None and gap.latency_median_pct_error is not None:
        lines.append(
            f"Their latencies differ by {gap.latency_median_abs_pct_error:.1f}% in the median"
            f" (simulator minus live: {gap.latency_median_pct_error:+.1f}%)."
        )
    if gap.status_agreement is not None:
        lines.append(f"{gap.status_agreement:.1%} of the replayed requests ended with the same status.")
    if gap.rank_spearman is not None and gap.rank_kendall is not None:
        cheapest = "The same policy is" if gap.same_winner else "Another policy is"
        lines.append(
            f"{cheapest} cheapest in the simulator. Rank correlation of the policies' costs:"
            f" Spearman {gap.rank_spearman:.2f}, Kendall {gap.rank_kendall:.2f}."
        )
    return page.bullets(lines), gap_table(gap)


def _files(summary: Summary) -> Sequence[str]:
    first = next(iter(summary.policies))
    query = f"jq -s 'map(select(.policy == \"{first}\") | .cost) | add / length' records.jsonl"
    return (
        page.facts(
            (
                ("plots/", f"the figures as PNG, PDF and SVG: one column wide ({COLUMN_INCHES:g} inches), fonts embedded"),
                ("tables/", "requests.csv, policies.csv and policies.tex, for pandas and LaTeX"),
                ("records.jsonl", "one line per request and policy"),
                ("simulated.jsonl", "the same in the simulator"),
                ("summary.json", "all numbers of this page, computed from the records"),
                ("scenario.toml", "the scenario with all defaults"),
                ("command", summary.command),
                ("run", f"{summary.run}, {summary.created_at}"),
                ("seeds", ", ".join(map(str, summary.seeds))),
                ("versions", ", ".join(f"{name} {version}" for name, version in summary.versions.items())),
            )
        ),
        page.paragraph(f"This command computes the mean cost of {first}, {summary.policies[first].cost_mean:.6g}, from the records:"),
        page.code(query),
    )
