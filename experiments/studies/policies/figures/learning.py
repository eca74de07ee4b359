"""The learning curve."""

from __future__ import annotations

from drlctl.agents.learned.bundle import VARIED
from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, add_legend_below
from drlctl.experiments.studies.policies.figures.data import PlotData, choose_dash


def draw_learning_curve(data: PlotData) -> Figure | None:
    """Mean reward per request during training, with the baselines on the same episodes."""
    if not data.curve:
        return None
    figure = Figure(figsize=(COLUMN_INCHES, 2.7))
    axes = figure.subplots()
    rewards = [-point.learned_cost for point in data.curve]
    axes.plot([point.timesteps / 1e3 for point in data.curve], rewards, color=palette.LEARNED, linewidth=2.0, label="learned")
    for name, cost in sorted(data.scores.items(), key=lambda item: item[1]):
        if name == "queue-price" and data.scenario.queue_factors:
            name = "queue-price-tuned"
        if name != "learned" and not name.endswith(VARIED) and ", tau" not in name:
            colour = palette.choose_policy_colour(name, data.scores, "learned")
            axes.axhline(-cost, color=colour, linestyle=choose_dash(data, name), linewidth=1.2, label=name)
    axes.set(xlabel="training steps, thousands", ylabel="reward per request")
    add_legend_below(figure, *axes.get_legend_handles_labels(), handlelength=2.4)
    return figure
