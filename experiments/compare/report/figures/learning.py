"""The learning curve."""

from __future__ import annotations

from drlctl.experiments.compare.report.figures.data import PlotData, choose_colour, choose_dash
from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, add_legend_below


def draw_learning_curve(data: PlotData) -> Figure | None:
    """Mean reward per request during training, with the heuristic on the same episodes."""
    if not data.curve:
        return None
    figure = Figure(figsize=(COLUMN_INCHES, 2.7))
    axes = figure.subplots()
    rewards = [-point.learned_cost for point in data.curve]
    axes.plot(
        [point.timesteps / 1e3 for point in data.curve],
        rewards,
        color=palette.LEARNED,
        linewidth=2.0,
        label="learned",
    )
    for best in [point for point in data.curve if point.is_best][-1:]:
        axes.plot(
            best.timesteps / 1e3,
            -best.learned_cost,
            "o",
            color=palette.LEARNED,
            label="saved checkpoint",
        )

    baseline = "queue-price-tuned" if data.scenario.queue_factors else "queue-price"
    axes.axhline(
        -data.curve[-1].heuristic_cost,
        color=choose_colour(data, baseline),
        linestyle=choose_dash(data, baseline),
        label=baseline,
    )
    axes.set(xlabel="training steps, thousands", ylabel="reward per request")
    add_legend_below(figure, *axes.get_legend_handles_labels(), handlelength=2.4)
    return figure
