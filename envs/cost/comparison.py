"""Compares ended requests with their predicted times, and computes their cost.

A device uses the times to notice drift (drlctl/policy/drift.py), and the calibration uses them to
correct the speeds of a profile. A `Part` is what is compared: the whole latency, or the computing
time of one tier.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.objective import OutcomeQuantities, price
from drlctl.envs.observation_batch import MAX_SCALE, RawState
from drlctl.runtime.messages import TIERS, Decision, Ended, Observation, Outcome, Part

MAX_PREDICTORS = 256
"""Largest number of cached predictors, one per decision."""


class Times(NamedTuple):
    """The time of one part of one request."""

    expected_s: float
    measured_s: float


class _Quantities(OutcomeQuantities):
    memory_bytes = 0
    """Set from the cost model, because reports do not have it."""


class RequestComparer:
    """Compares requests with one cost model. Not thread-safe."""

    def __init__(self, cost_model: CostModel) -> None:
        self.cost_model = cost_model
        self._predictors: dict[Decision, Predictor] = {}

    def compare_times(self, observation: Observation, ended: Ended) -> dict[Part, Times]:
        """The latency and the computing time of each tier that the request used.

        The result is empty if the request tells nothing about them. A request that missed its
        deadline has no times of tiers. If it should have needed less than half of the deadline, its
        tiers share the unexplained time. So a tier that has become too slow for any prediction is
        noticed too. On a tier with several cores, any time between the multi-threaded and the
        single-threaded time counts as expected.
        """
        seen = self._map_direct_route(observation, ended.decision)
        if seen is None:
            return self._compare_times(observation, ended)
        device_s, _, cloud_s = ended.busy_s
        times = self._compare_times(
            observation, replace(ended, decision=seen, busy_s=(device_s, cloud_s, 0.0))
        )
        return {"cloud" if part == "edge" else part: each for part, each in times.items()}

    def _map_direct_route(
        self, observation: Observation, decision: Decision | None
    ) -> Decision | None:
        """For a request that went straight to the cloud, the decision as the policy saw it: with
        the cloud as its edge.

        Else None.
        """
        ends = self.cost_model.exit_ends
        # On that route, the observation has the cloud in the place of the edge, and no reachable
        # node in the place of the cloud.
        if decision is None or observation.nodes[2].reachable or not 0 <= decision.exit < len(ends):
            return None
        p, q = decision.cuts
        if p == q < ends[decision.exit]:  # the edge has no stages, and the cloud has some
            return replace(decision, cuts=(p, ends[decision.exit]))
        return None

    def _compare_times(self, observation: Observation, ended: Ended) -> dict[Part, Times]:
        predictor = self._get_predictor(ended.decision)
        if (
            predictor is None
            or not ended.is_comparable
            or ended.status not in ("ok", "late", "deadline")
        ):
            return {}

        model = predictor.cost_model
        path = _find_exit_path(model, ended)
        latency_s = float(
            predictor.run_exit_paths(RawState.from_observation(observation)).latency_s[path, 0]
        )

        # The cost model assumes an image file of mean size. Correct its times for this request's
        # input, and for each node's speed.
        if model.files is not None and observation.file_bytes:
            more_bytes = observation.file_bytes - model.files.mean_bytes
        else:
            more_bytes = 0.0

        expected = [
            getattr(model, f"{tier}_s")[path]
            + more_bytes * float(model.per_file_byte[f"{tier}_s"][path])
            for tier in TIERS
        ]
        if observation.tensor_bytes:  # the input came as tensors, so no tier has decoded a file
            expected = [
                tier_s - float(model.decoding_s[f"{tier}_s"][path])
                for tier, tier_s in zip(TIERS, expected, strict=True)
            ]

        scale = min(observation.input_scale, MAX_SCALE)
        expected = [
            tier_s * node.time_factor * scale
            for tier_s, node in zip(expected, observation.nodes, strict=True)
        ]

        # `whole` is the latency since the arrival. The prediction starts at the observation, so add
        # the time before that.
        whole = Times(
            latency_s + max(0.0, ended.deadline_s - observation.deadline_s), ended.latency_s
        )
        measured = list(ended.busy_s)
        if ended.status == "deadline":
            if whole.expected_s > ended.deadline_s / 2 or sum(expected) <= 0:
                return {}
            whole = Times(whole.expected_s, ended.deadline_s)
            # The tiers share the unexplained time in proportion to their expected times.
            measured = [
                tier_s * (1 + (whole.measured_s - whole.expected_s) / sum(expected))
                for tier_s in expected
            ]
        else:
            speedups = [model.cores(tier).speedup for tier in TIERS]
            # Clip each measured time to the range from the multi-threaded time to the
            # single-threaded one.
            nearest = [
                min(max(took_s, tier_s), tier_s * most)
                for tier_s, took_s, most in zip(expected, measured, speedups, strict=True)
            ]
            # The expected latency grows by what the clipping has added, but not beyond the measured
            # latency.
            unexplained_s = max(0.0, whole.measured_s - whole.expected_s)
            whole = Times(
                whole.expected_s + min(sum(nearest) - sum(expected), unexplained_s),
                whole.measured_s,
            )
            expected = nearest

        tiers = zip(TIERS, map(Times, expected, measured), strict=True)
        return {"latency": whole, **{tier: times for tier, times in tiers if times.expected_s > 0}}

    def compute_cost(self, ended: Ended, *, by_label: bool = False) -> float:
        """The price of a request. A prediction counts as wrong with the profile's error rate.

        `by_label`: the request's label says whether it is wrong, if it has one.
        """
        outcome = Outcome(
            request_id=0,
            status=ended.status,
            latency_s=ended.latency_s,
            deadline_s=ended.deadline_s,
            energy_joules=ended.energy_joules,
            link_bytes=ended.link_bytes,
        )
        quantities = _Quantities(outcome)
        if (predictor := self._get_predictor(ended.decision)) is not None:
            model = predictor.cost_model
            path = _find_exit_path(model, ended)
            if by_label and ended.correct is not None:
                error = float(not ended.correct)
            else:
                error = model.expected_error[path]
                if ended.is_first_step:
                    error = self.cost_model.first_step_errors.get(model.decisions[0], error)
            quantities = _Quantities(outcome, error)
            quantities.leakage = model.leakage[path]
            quantities.memory_bytes = int(model.memory_bytes[path])
        return float(price(self.cost_model.objective, quantities))

    def _get_predictor(self, decision: Decision | None) -> Predictor | None:
        """A predictor of this decision alone, so that the size of the cost model does not matter.

        The result is None for an unknown decision.
        """
        if decision is None or (decision := decision.to_candidate()) not in self.cost_model:
            return None
        if decision not in self._predictors:
            if len(self._predictors) >= MAX_PREDICTORS:
                del self._predictors[next(iter(self._predictors))]
            self._predictors[decision] = Predictor(self.cost_model.restrict([decision]))
        return self._predictors[decision]


def _find_exit_path(single: CostModel, ended: Ended) -> int:
    """Index of the request's exit path in the cost model of its decision; the last one if no exit
    answered.
    """
    if ended.exit in single.exit_path_exit:
        return single.exit_path_exit.index(ended.exit)
    return -1
