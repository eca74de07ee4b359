"""The progress of policy training."""

from __future__ import annotations

from collections.abc import Callable

from drlctl.agents.training.train import CurvePoint
from drlctl.runtime.progress import Progress


def training_progress(line: Progress, timesteps: int) -> Callable[[CurvePoint], None]:
    """A callback that shows each evaluation during a training of `timesteps` decisions."""

    def show(point: CurvePoint) -> None:
        text = f"{point.timesteps} decisions: cost {point.learned_cost:.4f}, queue price {point.rule_cost:.4f}"
        line(text, min(1.0, point.timesteps / timesteps))

    return show
