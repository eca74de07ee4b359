"""The learning curve."""

from __future__ import annotations

from drlctl.agents.learned.bundle import VARIED
from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, add_legend_below
from drlctl.experiments.studies.policies.figures.data import PlotData, choose_colour, choose_dash


def draw_learning_curve(data: PlotData) -> Figure | None:
    """Mean simulated cost per request during training, with the heuristics on the same episodes."""
    if not data.curve:
        return None
    figure = Figure(figsize=(COLUMN_INCHES, 2.7))
    axes = figure.subplots()
    costs = [point.learned_cost for point in data.curve]
    axes.plot([point.timesteps / 1e3 for point in data.curve], costs, color=palette.LEARNED, linewidth=2.0, label="learned")
    # A heuristic far above the curve would flatten it, so the legend has its cost instead.
    ceiling = max(costs) + 1.5 * (max(costs) - min(costs)) + 0.05 * abs(max(costs))
    others = {name: cost for name, cost in data.scores.items() if name != "learned" and not name.endswith(VARIED)}
    baselines = {"queue-price": data.curve[-1].rule_cost} | others
    for name, cost in sorted(baselines.items(), key=lambda item: item[1]):
        if cost > ceiling:
            axes.plot([], [], " ", label=f"{name}: {cost:.2f}")
        else:
            axes.axhline(
                cost, color=choose_colour(data, name), linestyle=choose_dash(data, name), linewidth=1.2, label=f"{name}: {cost:.3f}"
            )
    axes.set(xlabel="training decisions, thousands", ylabel="simulated cost per request")
    add_legend_below(figure, *axes.get_legend_handles_labels(), handlelength=2.4)
    return figure
