"""A small image of an environment.

It shows the nodes with their queues, the links with their rates, and the last decision.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from drlctl.runtime.config.units import format_bandwidth
from drlctl.runtime.host.extras import make_extra_error
from drlctl.runtime.messages import TIERS, Decision, Observation, Outcome

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

RENDER_MODES = ("human", "rgb_array")
INCHES = (6.4, 2.4)
DOTS_PER_INCH = 100
LONGEST_S = 0.2
"""The backlog that fills a node's bar."""
INK = "#1b1f24"
SOFT = "#6a737d"
BUSY = "#2f7a7c"
IDLE = "#e4e7eb"


class Renderer:
    """Draws one frame after the other, in a window or into an array.

    Raises MissingExtra without matplotlib.
    """

    def __init__(self, mode: str) -> None:
        try:
            from matplotlib.backends.backend_agg import FigureCanvasAgg
            from matplotlib.figure import Figure
        except ImportError as exc:
            raise make_extra_error("render", "report") from exc
        self._canvas: Any = None
        if mode == "human":
            from matplotlib import pyplot

            self.figure: Figure = pyplot.figure("drlctl", figsize=INCHES, dpi=DOTS_PER_INCH)
            pyplot.show(block=False)
        else:
            self.figure = Figure(figsize=INCHES, dpi=DOTS_PER_INCH)
            self._canvas = FigureCanvasAgg(self.figure)

    def draw(
        self,
        observation: Observation | None,
        decision: Decision | None,
        end: int,
        outcomes: tuple[Outcome, ...],
    ) -> npt.NDArray[np.uint8] | None:
        """Draw a frame, and return it as [height, width, 3] unless there is a window.

        `decision` is the last one, which computes the stages up to `end`; `outcomes` are the
        requests that ended since.
        """
        self.figure.clear()
        axes = self.figure.add_axes((0.0, 0.0, 1.0, 1.0))
        axes.set(xlim=(0, 6.4), ylim=(0, 2.4))
        axes.axis("off")

        for index, stages in enumerate(_split_stages(decision, end)):
            _draw_node(axes, 0.3 + 2.2 * index, observation, index, stages)
        for index in range(2):
            _draw_link(axes, 1.7 + 2.2 * index, observation, index)
        axes.text(0.3, 2.15, _describe_request(observation), color=INK, fontsize=9)
        axes.text(0.3, 0.15, _describe_last_step(decision, outcomes), color=INK, fontsize=9)

        if self._canvas is None:
            self.figure.canvas.draw_idle()
            self.figure.canvas.flush_events()
            return None

        self._canvas.draw()
        return np.asarray(self._canvas.buffer_rgba())[:, :, :3].copy()

    def close(self) -> None:
        """Close the window, if there is one."""
        if self._canvas is None:
            from matplotlib import pyplot

            pyplot.close(self.figure)


def _describe_request(observation: Observation | None) -> str:
    if observation is None:
        return "end of the episode"
    return f"request {observation.request_id}, {observation.deadline_s * 1e3:.0f} ms left"


def _describe_last_step(decision: Decision | None, outcomes: tuple[Outcome, ...]) -> str:
    text = f"last decision: {decision.label() if decision else 'none'}"
    if outcomes:
        ended = [f"{each.status} after {each.latency_s * 1e3:.0f} ms" for each in outcomes[:3]]
        text += f"; ended: {', '.join(ended)}"
    return text


def _split_stages(decision: Decision | None, end: int) -> tuple[tuple[int, int], ...]:
    """The half-open range of stages that each tier computes."""
    if decision is None:
        return ((0, 0),) * 3
    first, second = decision.cuts
    return (0, first), (first, second), (second, max(second, end))


def _draw_node(
    axes: Axes, left: float, observation: Observation | None, index: int, stages: tuple[int, int]
) -> None:
    """Draw a box with a tier's name, its stages in the last decision, and a bar for its backlog."""
    from matplotlib.patches import Rectangle

    tier = TIERS[index]
    node = observation.nodes[index] if observation is not None else None
    start, stop = stages
    computes = stop > start
    color, width = (BUSY, 2.5) if computes else (SOFT, 1)
    box = Rectangle((left, 0.6), 1.4, 1.3, facecolor="white", edgecolor=color, linewidth=width)
    axes.add_patch(box)

    inner = left + 0.1
    reachable = node is None or node.reachable
    axes.text(inner, 1.62, tier if reachable else f"{tier}: no reply", color=INK, fontsize=10)
    axes.text(inner, 1.3, f"stages {start}-{stop}" if computes else "", color=BUSY, fontsize=8)

    backlog_s = node.backlog_s if node is not None else 0.0
    fullness = min(1.0, backlog_s / LONGEST_S)
    axes.add_patch(Rectangle((inner, 0.75), 1.2, 0.15, facecolor=IDLE))
    axes.add_patch(Rectangle((inner, 0.75), 1.2 * fullness, 0.15, facecolor=BUSY))
    axes.text(inner, 0.98, f"queue {backlog_s * 1e3:.0f} ms", color=SOFT, fontsize=8)


def _draw_link(axes: Axes, left: float, observation: Observation | None, index: int) -> None:
    """Draw an arrow with a link's rate and its outstanding bytes."""
    axes.annotate(
        "", (left + 0.8, 1.25), (left, 1.25), arrowprops={"arrowstyle": "->", "color": SOFT}
    )
    if observation is not None:
        link = observation.links[index]
        rate = format_bandwidth(link.rate_bytes_per_s)
        outstanding = f"{link.outstanding_bytes / 1e3:.0f} kB"
        axes.text(left + 0.4, 1.35, rate, color=SOFT, fontsize=8, ha="center")
        axes.text(left + 0.4, 1.05, outstanding, color=SOFT, fontsize=8, ha="center")
