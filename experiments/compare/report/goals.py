"""The check of goals in the simulator: whether a policy meets them, and what each goal costs.

A goal is a promise for each device: a share of requests on time (`in_time`), or one of the `LIMITS`
on traffic and energy. At the end of an episode, each goal is "met", "at risk" or "violated" on each
device. Its cost is the change in latency and misses. The caller supplies the policy: a trained one
(a bundle), or else the pretrained policy that comes with drlctl.

`check_goals` simulates the policy with the scenario's goals. It then changes one goal at a time: it
leaves the goal out, or multiplies its limit by each of `FACTORS`. `report_goals` shows these rows
in the report of a simulated comparison.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from drlctl.agents.policy import BatchPolicy
from drlctl.agents.tuning.goal_prices import run_goals
from drlctl.envs.scenario import Scenario
from drlctl.runtime.console.report import Block, Grid, Plot, Text
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages.goals import GoalName, GoalState, summarise_goals
from drlctl.runtime.profiling.profile import Profile

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LIMITS = ("traffic_bytes", "energy_joules")
FACTORS = (0.25, 0.5, 2.0, 4.0)
FIRST_SEED = 750_000


class GoalRow(msgspec.Struct, frozen=True):
    """The results with the given goals, or with one of them changed."""

    changed: str
    """The name of the changed goal; empty for the goals as given."""
    factor: float
    """The factor by which the changed goal is multiplied; 0 if that goal is left out."""
    latency_s: float
    in_time: float
    states: dict[GoalName, dict[GoalState, int]]
    """Goal -> state -> the number of simulated devices in that state, if there are any."""


def check_goals(
    scenario: Scenario,
    profile: Profile,
    make_policy: Callable[[Scenario], BatchPolicy],
    progress: Progress,
) -> list[GoalRow]:
    """A row for the given goals, and then one for each change."""
    cases = {("", 1.0): scenario} | _vary_goals(scenario)
    rows: list[GoalRow] = []
    for change, changed in cases.items():
        progress("checking the goals", len(rows) / len(cases))
        policy = make_policy(changed)
        run = run_goals(changed, profile, policy, FIRST_SEED)
        summaries = summarise_goals({str(index): views for index, views in enumerate(run.devices)})
        rows.append(
            GoalRow(
                *change,
                run.latency_s,
                run.in_time,
                {one.worst.name: one.num_devices for one in summaries},
            )
        )
    return rows


def _vary_goals(scenario: Scenario) -> dict[tuple[str, float], Scenario]:
    # (Goal, factor) -> the scenario with that goal multiplied by the factor. The factor 0 leaves
    # the goal out.
    cases = {}
    for name, factor in (("in_time", 0.0), *itertools.product(LIMITS, (*FACTORS, 0.0))):
        if limit := getattr(scenario.goals, name):
            cases[name, factor] = replace(
                scenario, goals=replace(scenario.goals, **{name: factor * limit or None})
            )
    return cases


def report_goals(rows: Sequence[GoalRow]) -> list[Block]:
    """A verdict on each goal, the table of all rows, and the trade-off."""
    if not rows:
        return []
    given = rows[0]
    lines = ["Goals in long SIMULATED episodes, with the bundle or else the pretrained policy:"]
    for name, counts in given.states.items():
        without = next(row for row in rows if (row.changed, row.factor) == (name, 0))
        states = ", ".join(f"{state} on {count}" for state, count in counts.items())
        latency = f"{1e3 * (given.latency_s - without.latency_s):+z.0f} ms"
        in_time = f"{100 * (given.in_time - without.in_time):+z.2f} points"
        effect = f"it changes the latency by {latency}, and the SLO attainment by {in_time}"
        lines.append(f"{name} is {states} of {sum(counts.values())} simulated devices; {effect}")

    grid = Grid(
        header=("goals", "on time", "mean ms", *(f"meet {name}" for name in given.states)),
        rows=tuple(_list_cells(row, given) for row in rows),
        name="goals",
        source="simulated",
    )
    caption = "Mean latency and missed deadlines with smaller and larger limits."
    return [
        Text(lines),
        grid,
        Plot(
            name="goals",
            title="What the limits cost",
            caption=caption,
            draw=partial(_draw, rows),
            source="simulated",
        ),
    ]


def _list_cells(row: GoalRow, given: GoalRow) -> tuple[str, ...]:
    label = f"{row.changed} x {row.factor:g}" if row.factor else f"without {row.changed}"
    num_met = (
        str(row.states[name].get("met", 0)) if name in row.states else "" for name in given.states
    )
    return (
        label if row.changed else "as given",
        f"{row.in_time:.2%}",
        f"{1e3 * row.latency_s:.0f}",
        *num_met,
    )


def _draw(rows: Sequence[GoalRow]) -> Figure | None:
    from drlctl.experiments.output.style import (
        COLUMN_INCHES,
        Figure,
        add_legend_below,
        label_log_axis,
    )

    figure = Figure(figsize=(COLUMN_INCHES, 3.2))
    latency, misses = figure.subplots(2, sharex=True)
    for name in filter(rows[0].states.__contains__, LIMITS):
        # The line of a limit has its multiples, and the row "as given" at the factor 1.
        line = sorted(
            (row for row in rows if row.factor and row.changed in ("", name)),
            key=lambda row: row.factor,
        )
        factors = [row.factor for row in line]
        latency.plot(factors, [1e3 * row.latency_s for row in line], marker="o", label=name)
        misses.plot(factors, [100 * (1 - row.in_time) for row in line], marker="o")
    if not latency.lines:
        return None
    latency.set(ylabel="latency, ms")
    misses.set(
        xlabel="limit, as a multiple of the given one",
        ylabel="missed, %",
        xscale="log",
        ylim=(0, None),
    )
    label_log_axis(misses.xaxis)
    add_legend_below(figure, *latency.get_legend_handles_labels())
    return figure
