"""The data of the figures of a comparison, and the look of each policy in them."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

import msgspec
import numpy as np

from drlctl.agents.training.folder import CurvePoint
from drlctl.envs.scenario import Scenario
from drlctl.experiments.compare.report.summary import Summary
from drlctl.experiments.compare.report.traces import PolicyTrace
from drlctl.experiments.output.palette import DASHES, choose_policy_colour
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.transport.link_rates import draw_trace

log = logging.getLogger(__name__)


class PlotData(msgspec.Struct, frozen=True, kw_only=True):
    """The data of a run's figures."""

    summary: Summary
    scenario: Scenario
    traces: Mapping[str, PolicyTrace]
    curve: Sequence[CurvePoint] = ()
    """Evaluations during the training of the learned policy, if the run has them."""


def find_uplink_rates(data: PlotData, seed: int) -> np.ndarray | None:
    """The first device's trace in an episode, as from `draw_trace`; None if its link was real."""
    topology = data.scenario.topology
    name, link = topology.get_uplink(
        topology.list_names("device")[0], topology.list_names("edge")[0]
    )
    is_real = not link.emulated or (data.summary.system == "live" and data.summary.nodes)
    try:
        return None if is_real else draw_trace(link.rate, seed, name, "up")
    except InvalidConfig as exc:
        log.warning("the figure has no bandwidth: %s", exc)
        return None


def choose_colour(data: PlotData, policy: str) -> str:
    """The policy's colour in every figure of a run."""
    return choose_policy_colour(policy, data.summary.policies, data.summary.learned)


def choose_dash(data: PlotData, policy: str) -> tuple[float, tuple[float, ...] | None]:
    """The policy's line style, so that lines differ without colour too."""
    rank = [*data.summary.policies, policy].index(policy)
    return 0, None if policy == data.summary.learned else DASHES.get(policy, (1 + rank, 1))
