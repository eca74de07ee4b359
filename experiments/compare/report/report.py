"""The report of a comparison of policies, for the terminal and as report.html, tables/ and plots/.

It is computed from the files of the run alone, so it can be written again at any time.
"""

from __future__ import annotations

from collections.abc import Sequence

from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.supported import describe_unmodelled
from drlctl.experiments.compare.report.conclusions import (
    describe_fallbacks,
    describe_few_seeds,
    describe_labels,
    describe_lost_episodes,
    describe_reproduction,
    describe_simulator_error,
    describe_steal_time,
    list_caveats,
    write_headline,
)
from drlctl.experiments.compare.report.cost_terms import (
    describe_own_price,
    format_cost_definition,
)
from drlctl.experiments.compare.report.episodes import make_row
from drlctl.experiments.compare.report.gains import report_gains
from drlctl.experiments.compare.report.goals import report_goals
from drlctl.experiments.compare.report.summary import Summary, load_summary
from drlctl.experiments.compare.report.tables import (
    make_gap_grid,
    make_job_grid,
    make_policies_grid,
)
from drlctl.experiments.compare.report.verdict import make_verdict_blocks
from drlctl.experiments.compare.sim_to_live import SimToLive
from drlctl.experiments.results.metrics import list_metrics
from drlctl.experiments.results.records import Record, read_records
from drlctl.experiments.results.runs import RunFolder
from drlctl.runtime.console.report import Block, Facts, Plot, Report, Section, Sheet, Text

JOB_LEGEND = (
    "objective of an episode: the fall of the job's loss times its weight, minus the cost of the"
    " requests"
)


def make_run_report(folder: RunFolder, summary: Summary, *, with_plots: bool) -> Report:
    """The report of a run.

    Raises InvalidInput for corrupt files, and MissingExtra for `with_plots` without matplotlib.
    """
    # The demo compares in the simulator, and then runs a scripted episode on live nodes. That "live
    # check" has its own run folder.
    check = RunFolder(folder.live)
    live = load_summary(check.summary) if check.summary.exists() else None
    path = folder.records if live is None else check.records
    records = read_records(path) if path.exists() else []
    plots: Sequence[Plot] = ()
    gains = report_gains(live or summary)
    if with_plots:
        from drlctl.experiments.compare.report.figures import make_run_plots

        picture, plots = make_run_plots(folder, summary, live, records)
        gains += picture
    report = make_policies_report(summary, folder.load_scenario(), records, plots, live)
    sections = [
        Section("With and without drlctl", gains),
        *report.sections,
        *_report_site(folder, summary),
        Section("Files of this run", _describe_files(folder, summary), only="page"),
    ]
    return Report(report.title, sections)


def _report_site(folder: RunFolder, summary: Summary) -> list[Section]:
    """For a site's live run: the comparison in the simulator that was fitted to it."""
    path = RunFolder(folder.profiled).summary
    if not path.exists():
        return []

    simulated = load_summary(path)
    blocks = [
        Text([*describe_simulator_error(summary), _describe_episodes(simulated)]),
        make_policies_grid(simulated, name="profiled"),
        Text([write_headline(simulated)]),
        *report_goals(simulated.goals),
    ]
    return [Section("On the recorded traffic", blocks)]


def make_policies_report(
    summary: Summary,
    scenario: Scenario,
    records: Sequence[Record] = (),
    plots: Sequence[Plot] = (),
    live: Summary | None = None,
) -> Report:
    """The report of a summary. `live`: the demo's live check of a simulated comparison."""
    sheets = [
        Sheet(
            "policies",
            [{"policy": name, **make_row(policy)} for name, policy in summary.policies.items()],
        )
    ]
    meaning = f"difference: cost of the policy in the row compared with that of {summary.reference}"
    setting = [
        summary.description,
        f"{_describe_episodes(summary)}. All policies had the same arrivals, inputs and links.",
    ]
    headline = write_headline(summary)
    if summary.system == "simulated" and not summary.is_refuted:
        headline = f"In the simulator, {headline}"
    jobs = make_job_grid(live or summary)
    gap = (live or summary).sim_to_live
    sections = [
        Section("Policies", [Text([headline], "headline"), Text(setting, "soft")], only="page"),
        Section("", plots, only="page"),
        Section("Cost and conditions", _make_overview(summary, scenario, live), only="page"),
        Section("Policies", [Text(_list_conditions(summary))], only="terminal"),
        Section("Goals", report_goals(summary.goals)),
        Section(
            "All policies",
            [make_policies_grid(summary), Text([meaning] if summary.reference else [], "soft")],
        ),
        Section("", _make_legend(summary), only="page"),
        Section(
            "The training job beside the requests",
            [jobs, Text([JOB_LEGEND], "soft")] if jobs else [],
        ),
        Section("", [Text(_list_findings(summary))], only="terminal"),
        Section("Simulator against live system", _describe_gap(gap) if gap else [], only="page"),
        Section(
            "The live check", [make_policies_grid(live, name="live")] if live else [], only="page"
        ),
        Section("", [*sheets, *([Sheet("requests", records)] if records else [])]),
    ]
    return Report(f"Offloading policies on {summary.scenario}", sections)


def _describe_episodes(summary: Summary) -> str:
    if summary.simulator:
        where = f"SIMULATED, all policies in the {summary.simulator} simulator"
    else:
        where = "live"
    fleet = f" from {summary.num_devices} devices" if summary.num_devices > 1 else ""
    return (
        f"{summary.scenario}: {len(summary.seeds)} episodes of {summary.requests_per_episode}"
        f" requests{fleet}, {where}"
    )


def _list_conditions(summary: Summary) -> list[str]:
    """The lines above the table in the terminal."""
    emulation = summary.emulation if summary.system == "live" else ()
    return [
        _describe_episodes(summary),
        *describe_own_price(summary.own_price),
        *summary.nodes,
        *emulation,
        *describe_unmodelled(summary.not_modelled),
        *describe_steal_time(summary),
    ]


def _list_findings(summary: Summary) -> list[str]:
    """The lines below the table in the terminal."""
    return [
        write_headline(summary),
        *describe_reproduction(summary),
        *describe_few_seeds(summary),
        *describe_fallbacks(summary),
        *describe_labels(summary),
        *(f"  lost: {line}" for line in describe_lost_episodes(summary)),
    ]


def _make_overview(summary: Summary, scenario: Scenario, live: Summary | None) -> list[Block]:
    caveats = list_caveats(summary)
    definition = (
        f"Cost of a request = {format_cost_definition(scenario.objective)}. Lower is better."
    )
    blocks: list[Block] = [Text(describe_own_price(summary.own_price) or [definition])]
    if live is not None:
        blocks += make_verdict_blocks(summary, live)
        caveats += [
            f"live check: {line}"
            for line in (
                *describe_steal_time(live),
                *describe_fallbacks(live),
                *describe_lost_episodes(live),
            )
        ]
    return [*blocks, Text(caveats, "note", "Conditions and limits")]


def _make_legend(summary: Summary) -> list[Block]:
    titles = make_policies_grid(summary).header
    meanings = [
        (metric.column, metric.meaning)
        for metric in list_metrics("policies")
        if metric.meaning and metric.title in titles
    ]
    return [
        Text([f"{summary.method}. Underlined: the best value of a column."], "soft"),
        Facts(meanings),
    ]


def _describe_gap(gap: SimToLive) -> list[Block]:
    lines = [
        (
            f"{gap.num_compared} requests completed both live and in the event-driven simulator,"
            " with the same decisions."
        )
    ]
    if gap.latency_median_abs_pct_error is not None and gap.latency_median_pct_error is not None:
        lines.append(
            f"Their latencies differ by {gap.latency_median_abs_pct_error:.1f}% in the median"
            f" (simulator minus live: {gap.latency_median_pct_error:+.1f}%)."
        )
    if gap.status_agreement is not None:
        lines.append(
            f"{gap.status_agreement:.1%} of the replayed requests ended with the same status."
        )
    if gap.rank_spearman is not None and gap.rank_kendall is not None:
        cheapest = "the same policy is" if gap.same_winner else "another policy is"
        lines.append(
            f"On the episodes of the live run, {cheapest} cheapest in the simulator. Rank"
            f" correlation of the policies' costs: Spearman {gap.rank_spearman:.2f}, Kendall"
            f" {gap.rank_kendall:.2f}."
        )
    return [Text(lines, "list"), make_gap_grid(gap)]


def _describe_files(folder: RunFolder, summary: Summary) -> list[Block]:
    """The files that the run has, and how it was made."""
    is_live = summary.system == "live"
    meanings = {
        folder.episodes: "one line per policy, training seed and episode, which give the intervals",
        folder.summary: "the results as JSON",
        folder.records: "one line per request and policy",
        folder.simulated: "the same in the simulator",
        folder.live: "the run of the live check, with its records",
        folder.profiled: "the simulated run on the recorded traffic",
        folder.scenario: "the scenario with all defaults",
    }
    facts = [
        ("plots/", "the figures as PNG, PDF and SVG: sized for a two-column paper, fonts embedded"),
        ("tables/", "the tables as CSV and LaTeX"),
        *(
            (f"{path.name}/" if path.is_dir() else path.name, meaning)
            for path, meaning in meanings.items()
            if path.exists()
        ),
        ("command", summary.command),
        ("run", f"{summary.run}, {summary.created_at}"),
        (
            "seeds",
            ", ".join(map(str, summary.seeds))
            if is_live
            else f"{summary.seeds[0]} to {summary.seeds[-1]}",
        ),
        ("versions", ", ".join(f"{name} {version}" for name, version in summary.versions.items())),
    ]
    if not is_live:
        return [Facts(facts)]

    name, policy = next(iter(summary.policies.items()))
    intro = (
        f"This command computes the mean cost of {name}, {policy.cost_mean:.6g}, from the records:"
    )
    command = f"jq -s 'map(select(.policy == \"{name}\") | .cost) | add / length' records.jsonl"
    return [Facts(facts), Text([intro]), Text([command], "code")]
