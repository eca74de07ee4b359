"""The data of the figures of a comparison, and the look of each policy in them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from drlctl.agents.training.folder import CurvePoint
from drlctl.experiments.output.palette import DASHES, OTHER_DASHES, choose_policy_colour
from drlctl.experiments.output.style import COLUMN_INCHES, Axes, Figure
from drlctl.experiments.results.records import Record
from drlctl.experiments.studies.policies.summary import Summary


class PlotData(msgspec.Struct, frozen=True, kw_only=True):
    """The data of a run's figures."""

    summary: Summary
    records: Sequence[Record]
    curve: Sequence[CurvePoint] = ()
    """Evaluations during the training of the learned policy, if it was trained in this run."""
    scores: Mapping[str, float] = {}
    """Policy -> mean cost on the simulated episodes of these evaluations."""

    @property
    def policies(self) -> tuple[str, ...]:
        """The names of the policies, cheapest first."""
        return tuple(self.summary.policies)


def choose_colour(data: PlotData, policy: str) -> str:
    """The policy's colour in every figure of a run."""
    return choose_policy_colour(policy, data.summary.policies, data.summary.learned)


def choose_dash(data: PlotData, policy: str) -> tuple[float, tuple[float, ...] | None]:
    """The policy's line style, so that lines differ without colour too."""
    return 0, None if policy == data.summary.learned else DASHES.get(policy, OTHER_DASHES)


def make_policy_rows(data: PlotData, names: Sequence[str], label: str, other_inches: float) -> tuple[Figure, Axes]:
    """A figure with a row for each policy, the learned one in bold.  `label`: of the x axis; `other_inches`: height without the rows."""
    figure = Figure(figsize=(COLUMN_INCHES, other_inches + 0.2 * len(names)))
    axes = figure.subplots()
    axes.set_yticks(range(len(names)), names)
    axes.set(xlabel=label, ylim=(len(names) - 0.4, -0.6))
    axes.grid(axis="y", visible=False)
    axes.tick_params(axis="y", length=0)
    for text, name in zip(axes.get_yticklabels(), names, strict=True):
        text.set_fontweight("bold" if name == data.summary.learned else "normal")
    return figure, axes


def write_beside(axes: Axes, text: str, value: float, row: int) -> None:
    """Write a text to the right of a value in a row."""
    axes.annotate(text, (value, row), (4, 0), textcoords="offset points", va="center", fontsize=7)
