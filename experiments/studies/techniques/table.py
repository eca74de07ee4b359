"""The table of techniques, each off and on, and its legend."""

from __future__ import annotations

from collections.abc import Sequence

from drlctl.experiments.output.report import Grid
from drlctl.experiments.results.metrics import metrics_in, metrics_legend
from drlctl.experiments.results.stats import Estimate
from drlctl.experiments.studies.techniques.effects import Effect, Setting


def effect_grid(effects: Sequence[Effect]) -> Grid:
    """Two rows for each technique, off and on; the change of latency is in the second."""
    rows = []
    for effect in effects:
        rows.append(_row(f"{effect.technique}: off", "", effect.off))
        rows.append(_row(f"{effect.technique}: on", difference_text(effect.change.latency), effect.on))
    titles = [metric.title for metric in metrics_in("techniques")]
    return Grid(header=("technique", "latency change", *titles, "decision"), rows=tuple(rows))


def legend(effects: Sequence[Effect]) -> list[str]:
    """One line for each technique, with the meaning of "on", then one for each column."""
    width = max((len(effect.technique) for effect in effects), default=0)
    return [
        *(f"{effect.technique.ljust(width)}  {effect.what}" for effect in effects),
        "",
        "latency change: geometric mean of on/off over the same requests, with its 95 % interval",
        *(f"{column}: {meaning}" for column, meaning in metrics_legend("techniques")),
    ]


def difference_text(estimate: Estimate) -> str:
    """A difference as a share of the reference: `-34% (-36% to -31%)`."""
    return f"{estimate.mean:+.0%} ({estimate.low:+.0%} to {estimate.high:+.0%})"


def _row(name: str, change: str, setting: Setting) -> tuple[str, ...]:
    return (name, change, *(metric.cell(setting) for metric in metrics_in("techniques")), setting.decision)
