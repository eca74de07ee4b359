"""The buffers into which a Predictor (predictor.py) writes its results.

In shapes, N is the number of states, D that of decisions, and V that of their exit paths.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.latency import (
    LINEAR,
    Inputs,
)
from drlctl.envs.cost.offers import Surplus
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.runtime.messages.telemetry import NO_PRICES

BoolArray = npt.NDArray[np.bool_]


CHARGES = ("charged", "sending", "one", "miss", "extra_joules")
"""The variables in which the expected quantities are linear:

    charged         latency, but at most the deadline
    sending         sending time on the uplink
    one             1, for constants
    miss            probability of a miss
    extra_joules    further joules: of the radio's promotion and tail, and of a device that is
                    slower than the cost model's
"""


ROWS = (*LINEAR, "wait_s", *CHARGES, "cost")
"""Rows of a Timeline.

LINEAR has late(k) of the five queues as `*_late`, `latency_s`, the sending times `uplink_s` and
`wan_s`, and `*_imposed`, the delays that the request causes later ones at device, uplink and edge.
"""
_AT = {name: index for index, name in enumerate(ROWS)}


class InsuredChoice(NamedTuple):
    """The insured requests that have to weigh their losses (envs/cost/insurance.py)."""

    applies: BoolArray
    """[N] whether a request is one of them."""
    loss: FloatArray
    """[D, N] the expected loss of each decision, with the prices of the device and the budgets."""


class Timeline:
    """The results of a prediction, in buffers that the next prediction with the same N reuses.

    The arrays that are named after ROWS are views of `rows`.
    """

    def __init__(
        self, num_rows: int, num: int, dtype: npt.DTypeLike, inputs: Inputs | None = None
    ) -> None:
        self.inputs = inputs or Inputs(num, dtype)
        self.rows: FloatArray = np.ones((len(ROWS), num_rows, num), dtype)
        """[ROWS, V or D, N]"""
        self.linear = self.rows[: len(LINEAR)].reshape(-1, num)
        self.late_s = self.rows[: _AT["cloud_late"] + 1]
        self.latency_s = self["latency_s"]
        self.wait_s = self["wait_s"]
        self.miss = self["miss"]
        self.cost = self["cost"]
        self.charged = self["charged"]
        self.sending = self["sending"]
        self.extra_joules = self["extra_joules"]
        self.extra_joules[:] = 0.0
        self.charges = self.rows[_AT[CHARGES[0]] : _AT[CHARGES[-1]] + 1]
        self.charges_by_decision = self.charges.transpose(1, 0, 2)
        self.cost_by_decision = self.cost[:, None]
        self.imposed_s = self.rows[_AT["device_imposed"] : _AT["edge_imposed"] + 1]
        self.uplink_s = self["uplink_s"]
        self.wan_s = self["wan_s"]

        self.input_scale: FloatArray | None = None
        self.more_bytes: FloatArray | None = None
        """[N]: bytes by which each image or packed input is larger than the mean.

        It is None if no size is known.
        """
        self.size_powers: FloatArray | None = None
        """[3, N]: `more_bytes` to the powers 0, 1 and 2 for inputs that are tensors.

        It is 0 for files, and None if all inputs are files.
        """
        self.surplus: Surplus | None = None
        """What the offers add to the exit paths that need one; None without offers."""
        self.mixed: Timeline | None = None
        """For a timeline of exit paths, the buffers for each decision's means.

        Both timelines share their `inputs`.
        """
        self.contended: RawState | None = None
        """The states, if they have any contention."""
        self.goal_prices: Any = NO_PRICES
        """The goals' prices of a miss, a byte and a joule, in the unit of the objective.

        Each is [N] or 0.
        """
        self.is_late: FloatArray | None = None
        """`RawState.is_late` of the states."""
        self.takes_reserve: BoolArray | None = None
        """[D, N] the decisions that the safety net would hold back; None if none is insured."""
        self.insured: InsuredChoice | None = None
        """None unless an insured request has no sufficient decision that is not degraded."""

    def __getitem__(self, name: str) -> FloatArray:
        """The row called `name`, [V or D, N]."""
        return self.rows[_AT[name]]

    def compute_slower_link_s(self) -> FloatArray:
        """Compute the sending time on the slower of uplink and wan, [V or D, N]."""
        return np.maximum(self.uplink_s, self.wan_s)
