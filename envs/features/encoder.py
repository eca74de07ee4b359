"""The features of observations, which are the input of learned policies.

`Encoder` computes `state` float32 [N, S], `candidates` float32 [N, K, F] with one row for each decision, and `mask` bool [N, K].
All features are divided by the unit in the tables below and clipped to [-5, 5].  T is the workload's deadline.  M is the cost of
a missed request at the present prices, so no feature depends on the unit of cost.

The predicted cost of a decision does not include its effect on later requests.  So the candidates also have the time that they occupy
on the device, the uplink and the edge, the delay that this imposes on later requests, and the queue price, which contains both.
A candidate's prior cost is its queue price above the best one's.  Its slack is the time between its predicted answer and the deadline.

`Encoder._encode` takes these steps:

1. The predictor fills a `Timeline` (envs/cost/predictor.py): named input rows [N], and a named row [K, N] for each predicted quantity.
2. A matrix product turns the input rows into the state.  The prices and the number of other devices are set separately.
3. The predictor gives the mask.  `_complete` scales the costs, and writes prior cost and slack into two spare rows of the Timeline.
4. A second matrix product turns the Timeline's rows into the candidates.  The two loads are computed last.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.buffers import BySize, broadcast_constant
from drlctl.envs.cost.latency import INPUTS
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import ROWS, BoolArray, Predictor, Timeline
from drlctl.envs.features.field import BOUND, Field
from drlctl.envs.features.job import JOB_FIELDS, TAU_FIELDS, JobEncoder
from drlctl.envs.observation_batch import NUM_OTHERS, FloatArray, RawState
from drlctl.runtime.messages import TIERS, Observation

if TYPE_CHECKING:
    from gymnasium import spaces

Float32Array = npt.NDArray[np.float32]

SLACK_ZOOM = 4.0
"""Factor that enlarges the slack, because its values near zero matter most."""
COST_ZOOM = 4.0
USUAL_COST = 0.5
"""Prior costs and the rewards of a training are scaled as if a request cost this much."""
LEAST_RISK = 0.01
"""Share of the price of a miss that is added to the least predicted cost when prior costs are scaled."""
MAX_OTHERS = 31

STATE_FIELDS = (
    Field("device_backlog", "work on the device's queue", "T", 0, BOUND),
    Field("edge_backlog", "reported work on the edge's queue, and own requests on their way there", "T", 0, BOUND),
    Field("cloud_backlog", "the same for the cloud", "T", 0, BOUND),
    Field("uplink_queue", "time until what is outstanding has crossed the uplink at its estimated rate", "T", 0, BOUND),
    Field("wan_queue", "the same for the wan", "T", 0, BOUND),
    Field("uplink_delay", "estimated one-way delay", "T", 0, BOUND),
    Field("wan_delay", "estimated one-way delay", "T", 0, BOUND),
    Field("uplink_log_rate", "ln(estimated rate / 1 MB/s)", "2", -BOUND, BOUND),
    Field("wan_log_rate", "ln(estimated rate / 1 MB/s)", "2", -BOUND, BOUND),
    Field("uplink_age", "time since the uplink's rate was measured", "2 s", 0, BOUND),
    Field("edge_age", "age of the edge's report", "T", 0, BOUND),
    Field("cloud_age", "age of the cloud's report", "T", 0, BOUND),
    Field("edge_reachable", "1 if the edge answers", "1", 0, 1),
    Field("cloud_reachable", "1 if the cloud answers", "1", 0, 1),
    Field("device_num_own", "own unfinished requests that compute on the device", "8", 0, BOUND),
    Field("edge_num_own", "own unfinished requests that compute on the edge", "8", 0, BOUND),
    Field("edge_num_waiting", "computations waiting on the edge, the neighbours' included", "16", 0, BOUND),
    Field("num_in_flight", "own unfinished requests", "16", 0, BOUND),
    Field("arrivals", "requests expected within T at the estimated arrival rate", "4", 0, BOUND),
    Field("deadline", "time the request has left", "T", 0, BOUND),
    Field("uplink_overdue", "how late the uplink's next acknowledgement is", "T/8", 0, BOUND),
    Field("uplink_trend", "ln(estimated rate / its recent mean)", "1", -BOUND, BOUND),
    Field("uplink_spread", "recent mean of the rate's distance from its mean, divided by their sum", "1", 0, 1),
    Field("log_gap", "ln(recent mean time between requests / T)", "2", -BOUND, BOUND),
    Field("arrival_trend", "ln(recent mean time between requests / that of the last few)", "1", -BOUND, BOUND),
    Field("mean_edge_backlog", "recent mean of the edge's reported work", "T", 0, BOUND),
    Field("neighbours_load", "work that others offered to the edge between its last two heartbeats", "its capacity", 0, BOUND),
    Field("mean_neighbours_load", "recent mean of that", "its capacity", 0, BOUND),
    Field("radio_idle", "time since the radio's last transmission; above 1 it sleeps; 0 without a tail", "its tail", 0, BOUND),
    Field("latency_price", "sqrt(price of a latency of T / M)", "1", 0, 1),
    Field("error_price", "sqrt(price of a wrong answer / M)", "1", 0, 1),
    Field("byte_price", "sqrt(price of the candidates' mean bytes / M)", "1", 0, 1),
    Field("joule_price", "sqrt(price of the energy of the candidates' mean time on the device / M)", "1", 0, 1),
    Field("log_others", "ln(1 + other devices that use the edge), up to 31 of them", "2", 0, BOUND),
)
CANDIDATE_FIELDS = (
    Field(
        "prior_cost",
        "cost with later requests' waiting (queue price), above the least allowed one; 5 where masked",
        "2 (that least cost + M/100)",
        0,
        BOUND,
    ),
    Field("cost", "predicted cost, in a fleet with the prices of contention and risk; 5 where masked", "M/4", 0, BOUND),
    Field("latency", "predicted latency", "T", 0, BOUND),
    Field("wait", "of that, waiting in queues", "T", 0, BOUND),
    Field("slack", "deadline - predicted latency", "T/4", -BOUND, BOUND),
    Field("miss", "predicted probability of a miss", "1", 0, 1),
    Field("uplink_s", "sending on the uplink at its estimated rate", "T", 0, BOUND),
    Field("wan_s", "sending on the wan at its estimated rate", "T", 0, BOUND),
    Field("device_imposed", "how much longer later requests wait if they use the device, in total", "T", 0, BOUND),
    Field("uplink_imposed", "how much longer later requests wait if they use the uplink, in total", "T", 0, BOUND),
    Field("edge_imposed", "how much longer later requests wait if they use the edge, in total", "T", 0, BOUND),
    Field("device_s", "compute on the device", "T", 0, BOUND),
    Field("edge_s", "compute on the edge", "T", 0, BOUND),
    Field("cloud_s", "compute in the cloud", "T", 0, BOUND),
    Field("error", "expected error", "1", 0, 1),
    Field("device_load", "compute on the device, if all requests were decided so", "the recent time between requests", 0, BOUND),
    Field("uplink_load", "the same for sending on the uplink", "the recent time between requests", 0, BOUND),
)
PRIOR_INDEX = [field.name for field in CANDIDATE_FIELDS].index("prior_cost")
"""Index of the queue price above the best candidate's (agents/heuristics/queue_price.py).  Minus this feature is the untrained logit."""

_COMPUTING_INDEX = {tier: [field.name for field in CANDIDATE_FIELDS].index(f"{tier}_s") for tier in TIERS}
_LOADING_INDEX = [[field.name for field in CANDIDATE_FIELDS].index(name) for name in ("device_s", "uplink_s")]
"""The fields from which the two loads, the last candidate fields, are computed."""

SCHEMA = "5"
"""Version of the features.  Raise it if the value of any feature changes: policies of a later version are not loaded."""


def get_schema(cost_model: CostModel) -> str:
    """The name of the features that an `Encoder` of this cost model computes: their version, with `+job` beside a training job."""
    if cost_model.job is None:
        return SCHEMA
    return f"{SCHEMA}+job"


def list_state_fields(cost_model: CostModel) -> tuple[Field, ...]:
    """The fields of the state: STATE_FIELDS, and JOB_FIELDS if a training job runs beside the requests."""
    if cost_model.job is None:
        return STATE_FIELDS
    return (*STATE_FIELDS, *JOB_FIELDS)


class Features(NamedTuple):
    """Features of N observations with K candidates each."""

    state: Float32Array
    """[N, S]"""
    candidates: Float32Array
    """[N, K, F]"""
    mask: BoolArray
    """[N, K] whether the candidate is allowed, and is neither far too late nor worse than plain offloading (`Predictor.find_sensible`)."""
    taus: Float32Array | None = None
    """[N, number of taus, len(TAU_FIELDS)] features of each tau; None without a training job."""
    tau_mask: BoolArray | None = None
    """[N, number of taus] the valid taus: all of them, or only the first round's if no tau is due."""

    def as_dict(self) -> dict[str, npt.NDArray[Any]]:
        """The arrays under the names of the observation space.  Masks are int8 there."""
        arrays: dict[str, npt.NDArray[Any]] = {"state": self.state, "candidates": self.candidates, "mask": self.mask.view(np.int8)}
        if self.taus is not None and self.tau_mask is not None:
            arrays |= {"taus": self.taus, "tau_mask": self.tau_mask.view(np.int8)}
        return arrays


# ---------------------------------------------------------------- computation of the fields

_ROW = {"latency": "latency_s", "wait": "wait_s"}
"""Candidate field -> row of the timeline, if their names differ."""
_SPARE_ROWS = ("prior_cost", "slack")
_FIRST = ROWS.index("latency_s")
_BASIS = (*ROWS[_FIRST:], *_SPARE_ROWS)
"""Rows of the timeline from which candidate fields are computed.  The Encoder adds the last two, and clips."""
_TIMES = slice(_FIRST, ROWS.index("wait_s") + 1)
_COSTS_AND_SLACK = slice(ROWS.index("cost"), ROWS.index("cost") + 3)
"""`cost` is the last of ROWS, and the two spare rows for prior cost and slack follow it."""
_BLOCK = 6144
"""Number of (state, candidate) pairs that are encoded at once, to stay in the processor's cache."""
_MASKED_COST = np.float32(1e20)
"""The cost of a masked candidate before clipping.  It is so large that both cost features become BOUND."""
_PRICES, _OTHERS = slice(-5, -1), -1
"""The state fields that are not linear in the input rows."""
_ROUNDING = 1e-6
"""Relative margin for rounding in float32, so that features stay within BOUND."""


def _build_state_matrix(cost_model: CostModel) -> Float32Array:
    """[INPUTS, S]: the coefficients of the input rows; 0 for the fields that are not linear in them."""
    row = dict(zip(INPUTS, np.eye(len(INPUTS)), strict=True))
    usual_s = cost_model.deadline_s
    tail_s = cost_model.radio_power.radio_states.tail_s
    times = ("device_backlog", "edge_backlog", "cloud_backlog", "uplink_delay", "wan_delay", "edge_age", "cloud_age", "deadline")
    columns = {
        **{name: row[f"{name}_s"] / usual_s for name in (*times, "mean_edge_backlog")},
        **{name: row[name] / usual_s for name in ("uplink_queue", "wan_queue")},
        **{name: (row[name] - np.log(1e6) * row["one"]) / 2 for name in ("uplink_log_rate", "wan_log_rate")},
        **{name: row[name] for name in ("edge_reachable", "cloud_reachable", "uplink_spread", "neighbours_load", "mean_neighbours_load")},
        **{name: row[name] / 8 for name in ("device_num_own", "edge_num_own")},
        **{name: row[name] / 16 for name in ("edge_num_waiting", "num_in_flight")},
        "uplink_age": row["uplink_age_s"] / 2,
        "arrivals": row["arrival_rate_per_s"] * usual_s / 4,
        "uplink_overdue": row["uplink_overdue_s"] * 8 / usual_s,
        "uplink_trend": row["uplink_log_rate"] - row["mean_uplink_log_rate"],
        "log_gap": (row["log_mean_gap"] - np.log(usual_s) * row["one"]) / 2,
        "arrival_trend": row["log_mean_gap"] - row["log_recent_gap"],
        "radio_idle": row["radio_idle_s"] * (1 / tail_s if tail_s else 0.0),
    }
    return np.stack([columns.get(field.name, 0 * row["one"]) for field in STATE_FIELDS], axis=1).astype(np.float32)


def _build_candidate_matrix(model: CostModel) -> Float32Array:
    """[K, BASIS, F]: each candidate field but the loads is a scaled row of the basis; constants are multiples of the row `one`."""
    matrix = np.zeros((model.num_decisions, len(_BASIS), len(CANDIDATE_FIELDS)), np.float32)
    scale = {"miss": 1.0, "cost": 1.0, "prior_cost": 1.0, "slack": SLACK_ZOOM / model.deadline_s}
    for column, field in enumerate(CANDIDATE_FIELDS[:-2]):
        name = _ROW.get(field.name, field.name)
        if name in _BASIS:
            matrix[:, _BASIS.index(name), column] = scale.get(name, 1 / model.deadline_s)
        elif name == "error":
            matrix[:, _BASIS.index("one"), column] = model.mean("expected_error")
        else:
            matrix[:, _BASIS.index("one"), column] = np.minimum(model.mean(name) / model.deadline_s, BOUND)
    return matrix


class _Limits:
    """Bounds for clipping the arrays of N states."""

    def __init__(self, model: CostModel, num: int) -> None:
        longest_s = np.float32(BOUND * model.deadline_s * (1 - _ROUNDING))
        shape = (model.num_decisions, num)
        num_times = _TIMES.stop - _TIMES.start
        # [3, 1, 1]: cost, prior cost and slack.  Times and slack are clipped in seconds, before the candidate matrix scales them.
        most = np.array([BOUND, BOUND, longest_s / SLACK_ZOOM], np.float32)[:, None, None]
        self.times = broadcast_constant(longest_s, (num_times, *shape))
        self.costs_and_slack = broadcast_constant(most, (3, *shape))
        self.least_slack = broadcast_constant(-most[2], shape)
        self.state = broadcast_constant(np.float32(BOUND), (num, len(STATE_FIELDS)))
        self.least_state = broadcast_constant(np.float32(-BOUND), (num, len(STATE_FIELDS)))


class Encoder:
    """Computes features of observations for one cost model.  Use one instance per thread, because buffers are reused."""

    def __init__(self, cost_model: CostModel) -> None:
        self.cost_model = cost_model
        self._predictor = Predictor(cost_model, np.float32, len(_SPARE_ROWS))
        self._limits = BySize(lambda num: _Limits(cost_model, num))
        self._block = max(1, _BLOCK // cost_model.num_decisions)
        self._state_matrix = _build_state_matrix(cost_model)
        self._candidate_matrix = _build_candidate_matrix(cost_model)
        joules = cost_model.compute_power.compute_above_idle_joules(float(np.mean(cost_model.device_s)))
        # The amounts that the four price features put a price on: a latency of T, a wrong answer, mean bytes, and mean joules.
        self._amounts = np.array([[cost_model.deadline_s], [1.0], [np.mean(cost_model.uplink_bytes)], [joules]])
        self._usual_prices = self._encode_prices(np.zeros((3, 1)))
        self._job = JobEncoder(cost_model.job, cost_model.deadline_s) if cost_model.job is not None else None

    @property
    def space(self) -> spaces.Dict:
        """The Gymnasium space of one observation's features."""
        from gymnasium import spaces  # imported here because nodes and the daemon use this module without gymnasium

        def make_box(fields: tuple[Field, ...], *num_rows: int) -> spaces.Box:
            low = np.array([field.low for field in fields], np.float32)
            high = np.array([field.high for field in fields], np.float32)
            return spaces.Box(np.tile(low, (*num_rows, 1)), np.tile(high, (*num_rows, 1)), dtype=np.float32)

        model = self.cost_model
        parts: dict[str, spaces.Space[Any]] = {
            "state": make_box(list_state_fields(model)),
            "candidates": make_box(CANDIDATE_FIELDS, model.num_decisions),
            "mask": spaces.MultiBinary(model.num_decisions),
        }
        if model.job is not None:
            parts["taus"] = make_box(TAU_FIELDS, len(model.job.taus))
            parts["tau_mask"] = spaces.MultiBinary(len(model.job.taus))
        return spaces.Dict(parts)

    def encode(self, raw: RawState) -> Features:
        """Features of N observations."""
        num = raw.matrix.shape[1]
        num_candidates = len(self.cost_model.decisions)
        state = np.empty((num, len(STATE_FIELDS)), np.float32)
        candidates = np.empty((num, num_candidates, len(CANDIDATE_FIELDS)), np.float32)
        mask = np.empty((num, num_candidates), np.bool_)
        if num <= self._block:
            self._encode(raw, state, candidates, mask)
        else:
            for start in range(0, num, self._block):
                block = slice(start, start + self._block)
                self._encode(raw.part(block), state[block], candidates[block], mask[block])
        if self._job is None:
            return Features(state, candidates, mask)
        more, taus, tau_mask = self._job.encode(raw)
        return Features(np.concatenate((state, more), axis=1), candidates, mask, taus, tau_mask)

    def encode_one(self, observation: Observation) -> Features:
        """Features of one observation: arrays with N = 1."""
        return self.encode(RawState.from_observation(observation))

    def _encode(self, raw: RawState, state: Float32Array, candidates: Float32Array, mask: BoolArray) -> None:
        """Fill the three arrays."""
        timeline = self._predictor.run(raw)
        limits = self._limits[raw.matrix.shape[1]]
        np.matmul(timeline.inputs.rows.T, self._state_matrix, out=state)
        np.minimum(state, limits.state, out=state)
        np.maximum(state, limits.least_state, out=state)
        state[:, _PRICES] = self._usual_prices if raw.prices is None else self._encode_prices(timeline.goal_prices)
        if raw.contention is not None:
            state[:, _OTHERS] = np.log1p(np.minimum(raw.contention[NUM_OTHERS], MAX_OTHERS)) / 2
        sensible = self._predictor.find_sensible(raw, timeline)
        mask[...] = sensible.T
        timeline.cost[~sensible] = _MASKED_COST
        self._complete(timeline, limits)
        # One product for each candidate: [K, N, BASIS] @ [K, BASIS, F] gives [K, N, F].
        np.matmul(timeline.rows[_FIRST:].transpose(1, 2, 0), self._candidate_matrix, out=candidates.transpose(1, 0, 2))
        if timeline.inputs.has_factors:  # the machines or the input's size differ from the cost model's
            for tier, column in _COMPUTING_INDEX.items():
                np.minimum(candidates[:, :, column] * timeline.inputs[f"{tier}_time"][:, None], BOUND, out=candidates[:, :, column])
        # A load is a time in units of T, multiplied by the number of requests that arrive within T.
        num_arrivals = self.cost_model.deadline_s / timeline.inputs.mean_gap_s
        fields = candidates.T
        for load, source in enumerate(_LOADING_INDEX, start=-2):
            np.minimum(fields[source] * num_arrivals, BOUND, out=fields[load])

    def _encode_prices(self, goal_prices: FloatArray) -> FloatArray:
        """The state fields `latency_price` to `joule_price`, [N, 4].  `goal_prices` [3, N] are those of a miss, a byte and a joule."""
        objective = self.cost_model.objective
        weights = [[objective.latency_per_s], [objective.error], [objective.uplink_per_byte], [objective.energy_per_joule]]
        prices = weights + np.zeros_like(goal_prices[0])  # [4, N]: the weights, repeated for each observation
        prices[2:] += goal_prices[1:]  # goals raise the prices of a byte and a joule
        shares: FloatArray = prices * self._amounts / (self._predictor.price_of_miss + goal_prices[0])
        return np.sqrt(np.minimum(shares, 1.0)).T

    def _complete(self, timeline: Timeline, limits: _Limits) -> None:
        """Add the prices of a fleet, prior cost and slack, and clip."""
        rows = timeline.rows
        costs_and_slack = rows[_COSTS_AND_SLACK]
        times = rows[_TIMES]
        cost, prior_cost, slack = costs_and_slack
        per_miss = self._predictor.price_of_miss + timeline.goal_prices[0]
        own, with_queues = self._predictor.add_prices(timeline)
        least = np.minimum.reduce(with_queues, axis=0)
        np.multiply(own, COST_ZOOM / per_miss, out=cost)
        np.multiply(with_queues - least, USUAL_COST / (least + LEAST_RISK * per_miss), out=prior_cost)
        np.subtract(timeline.inputs.deadline_s, timeline.latency_s, out=slack)
        np.minimum(costs_and_slack, limits.costs_and_slack, out=costs_and_slack)
        np.maximum(slack, limits.least_slack, out=slack)
        np.minimum(times, limits.times, out=times)
