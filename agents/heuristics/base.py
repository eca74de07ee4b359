"""The base of heuristics without memory, which decide one request or many at once.

In shapes, D is the number of decisions and N that of requests. A `RawState` has the observations of
N requests as arrays.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import numpy as np
from numpy.typing import DTypeLike, NDArray

from drlctl.agents.policy import NoDecision
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.pruning import Pruning
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.runtime.messages import TIERS, Decision, Observation


class Heuristic(ABC):
    """Takes the decision with the least value, among the allowed ones that pruning.py leaves.

    A subclass computes the values.

    Use one instance per thread, because the predictor reuses its buffers.
    """

    def __init__(self, name: str, cost_model: CostModel, dtype: DTypeLike = np.float64) -> None:
        self.name = name
        self.cost_model = cost_model
        self.decisions = cost_model.decisions
        self.predictor = Predictor(cost_model, dtype)
        self.pruning = Pruning(self.predictor)

    @abstractmethod
    def values(self, raw: RawState) -> FloatArray:
        """[D, N] values of all decisions for N requests, whether allowed or not."""

    def reset(self, seed: int) -> None:  # noqa: B027 - a heuristic may have nothing to reset
        """Does nothing, because the heuristic is deterministic."""

    def choose(self, raw: RawState) -> NDArray[np.int64]:
        """Indices [N] of the decisions, the first if several are equal.

        Raises NoDecision if a request has none.
        """
        values = self._mask_values(raw)
        if not np.isfinite(values.min(axis=0)).all():
            raise NoDecision(
                f"{self.name} has no decision, because none of {len(self.decisions)} is allowed and"
                " has a finite value"
            )
        return values.argmin(axis=0)

    def _mask_values(self, raw: RawState) -> FloatArray:
        """[D, N] the values, with infinity for decisions that are masked or pruned."""
        unpruned = self.pruning.find_unpruned(raw, self.predictor.run(raw))
        return np.where(unpruned, self.values(raw), np.inf)

    def decide(self, observation: Observation) -> Decision:
        """The choice for one request."""
        return self.decisions[int(self.choose(RawState.from_observation(observation))[0])]


class Cuts:
    """Each decision's mean time on the machines and links, without queues.

    Baselines such as Neurosurgeon use these simple estimates.
    """

    def __init__(self, cost_model: CostModel) -> None:
        self.device_s, self.edge_s, self.cloud_s = (
            cost_model.mean(f"{tier}_s")[:, None] for tier in TIERS
        )
        """[D, 1]"""
        self.leaves_device = np.array(
            [[d.cuts[0] < cost_model.exit_ends[d.exit]] for d in cost_model.decisions]
        )
        """bool [D, 1]"""
        links = ("uplink_bytes", "wan_bytes")
        self._bytes = np.array([cost_model.mean(link) for link in links])[:, :, None]
        self._per_file_byte = np.array(
            [cost_model.average(cost_model.per_file_byte[link]) for link in links]
        )[:, :, None]
        """[2, D, 1] extra bytes on each link, per byte by which an image file exceeds the mean."""
        self._mean_file_bytes = cost_model.mean_input_bytes

    def estimate_stages_s(self, raw: RawState) -> FloatArray:
        """[5, D, N] the times on device, edge, cloud, uplink and WAN."""
        edge_factor, device_factor = raw.machines[:2] if raw.machines is not None else (1.0, 1.0)
        scale = 1.0 if raw.input_scale is None else raw.input_scale
        computing_s = (
            self.device_s * (device_factor * scale),
            self.edge_s * (edge_factor * scale),
            self.cloud_s * scale,
        )
        return np.stack(np.broadcast_arrays(*computing_s, *self._estimate_sending_s(raw)))

    def _estimate_sending_s(self, raw: RawState) -> FloatArray:
        """[2, D, N] the times on uplink and WAN at their estimated rates.

        An image file counts with its actual size.
        """
        scale = 1.0 if raw.input_scale is None else raw.input_scale
        input_bytes = raw.input_bytes
        if input_bytes is None:
            more_bytes = 0.0
        else:
            is_file = input_bytes > 0
            above_mean_bytes = input_bytes - scale * self._mean_file_bytes
            more_bytes = self._per_file_byte * above_mean_bytes * is_file

        rates_bytes_per_s = np.array([[raw.uplink_rate_bytes_per_s], [raw.wan_rate_bytes_per_s]])
        sent_bytes = scale * self._bytes + more_bytes
        return sent_bytes / np.maximum(rates_bytes_per_s, SLOWEST_BYTES_PER_S)


SLOWEST_BYTES_PER_S = 1.0
"""Lower limit of the estimated rate, to avoid a division by zero."""
