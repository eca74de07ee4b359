"""The data of the figures of a comparison, and the look of each policy in them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from drlctl.agents.training.folder import CurvePoint
from drlctl.envs.scenario import Scenario
from drlctl.experiments.output.palette import DASHES, choose_policy_colour
from drlctl.experiments.studies.policies.summary import Summary
from drlctl.experiments.studies.policies.traces import PolicyTrace


class PlotData(msgspec.Struct, frozen=True, kw_only=True):
    """The data of a run's figures."""

    summary: Summary
    scenario: Scenario
    traces: Mapping[str, PolicyTrace]
    curve: Sequence[CurvePoint] = ()
    """Evaluations during the training of the learned policy, if the run has them."""


def choose_colour(data: PlotData, policy: str) -> str:
    """The policy's colour in every figure of a run."""
    return choose_policy_colour(policy, data.summary.policies, data.summary.learned)


def choose_dash(data: PlotData, policy: str) -> tuple[float, tuple[float, ...] | None]:
    """The policy's line style, so that lines differ without colour too."""
    rank = [*data.summary.policies, policy].index(policy)
    return 0, None if policy == data.summary.learned else DASHES.get(policy, (1 + rank, 1))
