"""The report of the techniques: a table of each off and on, and a figure of the changes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.difference import TOO_FEW, USELESS
from drlctl.experiments.results.metrics import UNLABELLED, list_metrics, make_metrics_legend
from drlctl.experiments.studies.techniques.effects import Effect
from drlctl.runtime.console.report import Facts, Grid, Plot, Report, Section, Sheet, Text

if TYPE_CHECKING:
    from matplotlib.figure import Figure

CAPTION = (
    "On minus off for each technique, over the same requests, with 95 % intervals. Grey bars are"
    " better, hatched bars are worse. Very long bars are cut off; the numbers beside them are not."
    " A request without a prediction counts as wrong."
)
LATENCY_CHANGE = (
    "latency change",
    "geometric mean of on/off over the same requests, with its 95 % interval",
)


def make_technique_report(
    effects: Sequence[Effect], scenario: Scenario, *, is_unlabelled: bool = False
) -> Report:
    """The report of these effects, which were measured on `scenario`."""

    def draw() -> Figure:
        from drlctl.experiments.studies.techniques.figures import draw_technique_changes

        return draw_technique_changes(effects)

    blocks = f"{len(scenario.evaluation.seeds)} blocks of {scenario.evaluation.num_requests}"
    info = (
        f"{scenario.model} on {scenario.name}: each technique was off and on for the same live"
        f" requests, in turns; {blocks}."
    )
    labels = [UNLABELLED] if is_unlabelled else []
    return Report(
        "Techniques, off and on",
        [
            Section("", [Text([info, *scenario.topology.describe_emulation(), *labels], "soft")]),
            Section(
                "Changes",
                [
                    Plot(
                        name="techniques",
                        title="On against off",
                        caption=CAPTION,
                        draw=draw,
                        source="live",
                    )
                ],
            ),
            Section("Metrics", [make_effect_grid(effects), Sheet("techniques", effects)]),
            Section(
                "What is switched on",
                [Facts([(effect.technique, effect.what) for effect in effects])],
            ),
            Section("Columns", [Facts([LATENCY_CHANGE, *make_metrics_legend("techniques")])]),
            Section("Failed episodes", [Text(describe_failures(effects), "list")]),
        ],
    )


def make_effect_grid(effects: Sequence[Effect]) -> Grid:
    """Two rows for each technique, off and on; the change of latency is in the second."""
    metrics = list_metrics("techniques")
    rows = []
    for effect in effects:
        latency = effect.change.latency
        interval = f"{latency.low:+z.0%} to {latency.high:+z.0%}"
        if (1 + latency.low) * USELESS < 1 + latency.high:
            interval = TOO_FEW
        change = f"{latency.mean:+z.0%} ({interval})"
        for state, text, figures in (("off", "", effect.off), ("on", change, effect.on)):
            rows.append(
                (
                    f"{effect.technique}: {state}",
                    text,
                    *(metric.format_cell(figures) for metric in metrics),
                    figures.decision,
                )
            )

    header = ("technique", "latency change", *(metric.title for metric in metrics), "decision")
    return Grid(name="techniques", header=header, rows=tuple(rows), source="live")


def describe_failures(effects: Sequence[Effect]) -> list[str]:
    """One line for each failed episode, and a note on the consequence."""
    lost = [
        f"failed: {failure.policy}, seed {failure.seed}: {failure.error}"
        for effect in effects
        for failure in effect.lost
    ]
    if lost:
        return [
            *lost,
            (
                "the metrics of these techniques cover only the blocks that succeeded for both"
                " settings"
            ),
        ]
    return []
