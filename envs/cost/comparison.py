"""Compares ended requests with their predicted times, and computes their cost.

A device uses the times to notice drift (agents/device/drift.py), and the calibration uses them to
correct the speeds of a profile. A `Part` is what is compared: the whole latency, or the computing
time of one tier.
"""

from __future__ import annotations

from collections.abc import Sequence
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
        """Compare the latency, and the computing time of each tier that the request used.

        The result is empty if the request tells nothing about them. A request that missed its
        deadline has no times of tiers. If it should have needed less than half of the deadline, its
        tiers share the unexplained time. So a tier that has become too slow for any response is
        noticed too. On a tier with several cores, any time between the multi-threaded and the
        single-threaded time counts as expected.
        """
        seen = self._map_direct_route(observation, ended.decision)
        if seen is None:
            return self._compare_times(observation, ended)

        # Compare as if the cloud were the edge, and then give its time the true name.
        device_s, _, cloud_s = ended.busy_s
        as_seen = replace(ended, decision=seen, busy_s=(device_s, cloud_s, 0.0))
        times = self._compare_times(observation, as_seen)
        return {"cloud" if part == "edge" else part: each for part, each in times.items()}

    def compare_stage_times(self, observation: Observation, ended: Ended) -> dict[Part, Times]:
        """The result of `compare_times` for the tiers that ran stages of the model.

        A tier that only encodes or forwards a request tells nothing about its speed at the model.
        """
        if ended.decision is None:
            return {}
        p, q = ended.decision.cuts
        has_stages = {"device": p > 0, "edge": q > p, "cloud": True}
        times = self.compare_times(observation, ended)
        return {part: each for part, each in times.items() if has_stages.get(part)}

    def _map_direct_route(
        self, observation: Observation, decision: Decision | None
    ) -> Decision | None:
        """Translate a decision that went straight to the cloud into the one that the policy saw.

        The policy saw the cloud as its edge. Returns None for any other decision.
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
        timeline = predictor.run_exit_paths(RawState.from_observation(observation))
        expected_s = _list_expected_compute_s(model, path, observation)

        # The prediction starts at the observation, so add the time between the arrival and that.
        before_s = max(0.0, ended.deadline_s - observation.deadline_s)
        latency_s = float(timeline.latency_s[path, 0]) + before_s

        if ended.status == "deadline":
            return _compare_timed_out(ended, latency_s, expected_s)
        return _compare_answered(model, ended, latency_s, expected_s)

    def compute_cost(self, ended: Ended, *, by_label: bool = False) -> float:
        """Compute the price of a request.

        Its prediction counts as wrong with the profile's error rate. With `by_label`, the request's
        label decides that, if it has one.
        """
        outcome = Outcome(
            request_id=0,
            status=ended.status,
            latency_s=ended.latency_s,
            deadline_s=ended.deadline_s,
            energy_joules=ended.energy_joules,
            link_bytes=ended.link_bytes,
        )
        predictor = self._get_predictor(ended.decision)
        if predictor is None:
            return float(price(self.cost_model.objective, _Quantities(outcome)))

        model = predictor.cost_model
        path = _find_exit_path(model, ended)
        error = model.expected_error[path]
        if by_label and ended.correct is not None:
            error = 0.0 if ended.correct else 1.0
        elif ended.is_first_step:
            error = self.cost_model.first_step_errors.get(model.decisions[0], error)

        quantities = _Quantities(outcome, error)
        quantities.leakage = model.leakage[path]
        quantities.memory_bytes = int(model.memory_bytes[path])
        return float(price(self.cost_model.objective, quantities))

    def _get_predictor(self, decision: Decision | None) -> Predictor | None:
        """A predictor of this decision alone, so that the size of the cost model does not matter.

        The result is None for an unknown decision.
        """
        if decision is None:
            return None
        decision = decision.to_candidate()
        if decision not in self.cost_model:
            return None

        if decision not in self._predictors:
            if len(self._predictors) >= MAX_PREDICTORS:
                del self._predictors[next(iter(self._predictors))]
            self._predictors[decision] = Predictor(self.cost_model.restrict([decision]))
        return self._predictors[decision]


def _find_exit_path(single: CostModel, ended: Ended) -> int:
    """Find the index of the request's exit path in the cost model of its decision alone.

    It is the last one if no exit answered.
    """
    if ended.exit in single.exit_path_exit:
        return single.exit_path_exit.index(ended.exit)
    return -1


def _list_expected_compute_s(model: CostModel, path: int, observation: Observation) -> list[float]:
    """List the computing times that device, edge and cloud should need for this request.

    The cost model assumes an image file of mean size. Its times for the exit path are corrected for
    the request's input, and for each node's speed.
    """
    more_bytes = 0.0
    if model.files is not None and observation.file_bytes:
        more_bytes = observation.file_bytes - model.files.mean_bytes
    scale = min(observation.input_scale, MAX_SCALE)

    expected_s = []
    for tier, node in zip(TIERS, observation.nodes, strict=True):
        fact = f"{tier}_s"
        tier_s = getattr(model, fact)[path] + more_bytes * float(model.per_file_byte[fact][path])
        if observation.tensor_bytes:  # the input came as tensors, so no tier has decoded a file
            tier_s -= float(model.decoding_s[fact][path])
        expected_s.append(tier_s * node.time_factor * scale)

    codec = model.exit_path_steps[path].codec
    expected_s[0] += next((one.worker_s for one in observation.offers if one.codec == codec), 0.0)
    return expected_s


def _compare_timed_out(
    ended: Ended, latency_s: float, expected_s: Sequence[float]
) -> dict[Part, Times]:
    """Compare a request that its deadline has ended with the expected latency and tier times.

    The tiers share the unexplained time in proportion to their expected times. The result is empty
    if the request was expected to take more than half of its deadline, or to compute nothing.
    """
    if latency_s > ended.deadline_s / 2 or sum(expected_s) <= 0:
        return {}
    slowdown = 1 + (ended.deadline_s - latency_s) / sum(expected_s)
    measured_s = [tier_s * slowdown for tier_s in expected_s]
    return _name_parts(Times(latency_s, ended.deadline_s), expected_s, measured_s)


def _compare_answered(
    model: CostModel, ended: Ended, latency_s: float, expected_s: Sequence[float]
) -> dict[Part, Times]:
    """Compare a request that got a response with the expected latency and tier times."""
    # Any time from the multi-threaded to the single-threaded one counts as expected.
    nearest_s = []
    for tier, threaded_s, took_s in zip(TIERS, expected_s, ended.busy_s, strict=True):
        single_threaded_s = threaded_s * model.cores(tier).speedup
        nearest_s.append(min(max(took_s, threaded_s), single_threaded_s))

    # The expected latency grows by what that has added, but not beyond the measured latency.
    added_s = sum(nearest_s) - sum(expected_s)
    unexplained_s = max(0.0, ended.latency_s - latency_s)
    latency = Times(latency_s + min(added_s, unexplained_s), ended.latency_s)
    return _name_parts(latency, nearest_s, ended.busy_s)


def _name_parts(
    latency: Times, expected_s: Sequence[float], measured_s: Sequence[float]
) -> dict[Part, Times]:
    """Collect the latency and the times of the tiers that were expected to compute."""
    tiers = zip(TIERS, map(Times, expected_s, measured_s, strict=True), strict=True)
    return {"latency": latency, **{tier: times for tier, times in tiers if times.expected_s > 0}}
