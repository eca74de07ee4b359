"""The features of observations, which are the input of learned policies.

`Encoder` computes `state` float32 [N, S], `candidates` float32 [N, K, F] with one row for each
decision, and `mask` bool [N, K]. All features are divided by the unit in the tables below and
clipped to [-5, 5]. T is the request's whole deadline. M is the cost of a missed request at the
present prices, so no feature depends on the unit of cost.

The candidates' features are predictions (envs/cost/predictor.py). The predicted cost is that of the
request alone. The other features tell how much of each machine and link a candidate takes from
other requests. What that is worth is left to the policy.

A network scores each candidate alone. So the last fields of the state summarise the alternatives,
which later requests have too. Their unit "log" is asinh(20 x) / 2 of a candidate's feature x, which
is 5 if there is no such candidate.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.advice import Advice
from drlctl.envs.cost.fleet_price import (
    CROWD_QUEUE_FACTORS,
    FleetPrice,
    compute_margin,
    estimate_crowd,
)
from drlctl.envs.cost.latency import INPUT, INPUTS, MAX_COUNT
from drlctl.envs.cost.model import CostModel, remove_tuning
from drlctl.envs.cost.predictor import ROWS, BoolArray, Predictor, Timeline
from drlctl.envs.features.field import BOUND, Field
from drlctl.envs.features.job import JOB_FIELDS, TAU_FIELDS, JobEncoder
from drlctl.envs.observation_batch import NUM_OTHERS, OTHERS_JOBS, FloatArray, RawState
from drlctl.runtime.messages import TIERS, Observation

if TYPE_CHECKING:
    from gymnasium import spaces

Float32Array = npt.NDArray[np.float32]

COST_ZOOM = 4.0
USUAL_COST = 0.5
"""Extra costs and the rewards of a training are scaled as if a request cost this much."""
LEAST_RISK = 0.01
"""Share of the price of a miss that is added to the least predicted cost when extra costs are
scaled.
"""
MAX_OTHERS = 31

STATE_FIELDS = (
    Field("device_backlog", "work on the device's queue", "T", 0, BOUND),
    Field(
        "edge_backlog",
        "reported work on the edge's queue, and own requests on their way there",
        "T",
        0,
        BOUND,
    ),
    Field("cloud_backlog", "the same for the cloud", "T", 0, BOUND),
    Field(
        "uplink_queue",
        "time until what is outstanding has crossed the uplink at its estimated rate",
        "T",
        0,
        BOUND,
    ),
    Field("wan_queue", "the same for the wan", "T", 0, BOUND),
    Field("uplink_delay", "estimated one-way delay", "T", 0, BOUND),
    Field("wan_delay", "estimated one-way delay", "T", 0, BOUND),
    Field("edge_age", "age of the edge's report", "T", 0, BOUND),
    Field("cloud_age", "age of the cloud's report", "T", 0, BOUND),
    Field("deadline", "time the request has left", "T", 0, BOUND),
    Field("uplink_overdue", "how late the uplink's next acknowledgement is", "T/8", 0, BOUND),
    Field("mean_edge_backlog", "recent mean of the edge's reported work", "T", 0, BOUND),
    Field("uplink_log_rate", "ln(estimated rate / 1 MB/s)", "2", -BOUND, BOUND),
    Field("wan_log_rate", "ln(estimated rate / 1 MB/s)", "2", -BOUND, BOUND),
    Field("uplink_age", "time since the uplink's rate was measured", "2 s", 0, BOUND),
    Field("edge_reachable", "1 if the edge answers", "1", 0, 1),
    Field("cloud_reachable", "1 if the cloud answers", "1", 0, 1),
    Field("device_num_own", "own unfinished requests that compute on the device", "8", 0, BOUND),
    Field("edge_num_own", "own unfinished requests that compute on the edge", "8", 0, BOUND),
    Field(
        "edge_num_waiting",
        "computations waiting on the edge, the neighbours' included",
        "16",
        0,
        BOUND,
    ),
    Field("num_in_flight", "own unfinished requests", "16", 0, BOUND),
    Field("arrivals", "requests expected within T at the estimated arrival rate", "4", 0, BOUND),
    Field("uplink_trend", "ln(estimated rate / its recent mean)", "1", -BOUND, BOUND),
    Field(
        "uplink_spread",
        "recent mean of the rate's distance from its mean, divided by their sum",
        "1",
        0,
        1,
    ),
    Field("log_gap", "ln(recent mean time between requests / T)", "2", -BOUND, BOUND),
    Field(
        "arrival_trend",
        "ln(recent mean time between requests / that of the last few)",
        "1",
        -BOUND,
        BOUND,
    ),
    Field(
        "neighbours_load",
        "work that others offered to the edge between its last two heartbeats",
        "its capacity",
        0,
        BOUND,
    ),
    Field("mean_neighbours_load", "recent mean of that", "its capacity", 0, BOUND),
    Field(
        "radio_idle",
        "time since the radio's last transmission; above 1 it sleeps; 0 without a tail",
        "its tail",
        0,
        BOUND,
    ),
    Field("latency_price", "sqrt(price of a latency of T / M)", "1", 0, 1),
    Field("error_price", "sqrt(price of a wrong prediction / M)", "1", 0, 1),
    Field("byte_price", "sqrt(price of the candidates' mean bytes / M)", "1", 0, 1),
    Field(
        "joule_price",
        "sqrt(price of the energy of the candidates' mean time on the device / M)",
        "1",
        0,
        1,
    ),
    Field("log_others", "ln(1 + other devices that use the edge), up to 31 of them", "2", 0, BOUND),
    Field("log_stakes", "ln(M / the unit of `extra_cost`)", "2", -BOUND, BOUND),
    Field(
        "crowd", "rises from 0 to 1 with the requests that other devices send within T", "1", 0, 1
    ),
    Field("others_on_edge", "ln(1 + reported jobs of other devices on the edge)", "2", 0, BOUND),
    Field("others_on_wan", "the same for the wan", "2", 0, BOUND),
    Field("others_in_cloud", "the same for the cloud", "2", 0, BOUND),
    Field("least_miss", "least `miss` of the allowed candidates", "log", 0, BOUND),
    Field("least_error", "their least `error`", "log", 0, BOUND),
    Field("least_device_load", "their least `device_load`", "log", 0, BOUND),
    Field(
        "local_extra_cost", "least `extra_cost` of those that stay on the device", "log", 0, BOUND
    ),
    Field("local_load", "their least `device_load`", "log", 0, BOUND),
    Field(
        "offloaded_extra_cost",
        "least `extra_cost` of the other allowed candidates",
        "log",
        0,
        BOUND,
    ),
    Field(
        "offloaded_load",
        "their least load on the busiest of device, uplink and edge",
        "log",
        0,
        BOUND,
    ),
    Field(
        "degraded_load",
        "the same among all candidates, also those that are not allowed now",
        "log",
        0,
        BOUND,
    ),
    Field("degraded_error", "largest `error` of all candidates", "log", 0, BOUND),
)
CANDIDATE_FIELDS = (
    Field(
        "extra_cost",
        "predicted cost above the least allowed one; 5 where not allowed",
        "2 (that least cost + M/100)",
        0,
        BOUND,
    ),
    Field("cost", "predicted cost; 5 where not allowed", "M/4", 0, BOUND),
    Field("miss", "predicted probability of a miss", "1", 0, 1),
    Field("error", "expected error", "1", 0, 1),
    Field(
        "contention_miss",
        "further probability of a miss, through other devices' requests since the last report",
        "1",
        0,
        1,
    ),
    Field(
        "others_imposed",
        "how much longer the reported jobs of other devices wait, in total",
        "T",
        0,
        BOUND,
    ),
    Field("latency", "predicted latency", "T", 0, BOUND),
    Field("uplink_s", "sending on the uplink at its estimated rate", "T", 0, BOUND),
    Field("wan_s", "sending on the wan at its estimated rate", "T", 0, BOUND),
    Field(
        "device_imposed",
        "how much longer later requests wait if they use the device, in total",
        "T",
        0,
        BOUND,
    ),
    Field("uplink_imposed", "the same for the uplink", "T", 0, BOUND),
    Field(
        "edge_imposed",
        "the same for the edge; up to ten times that in a large fleet",
        "T",
        0,
        BOUND,
    ),
    Field("wait", "the part of the latency that is spent in queues", "T", 0, BOUND),
    Field("device_s", "compute on the device", "T", 0, BOUND),
    Field("edge_s", "compute on the edge", "T", 0, BOUND),
    Field("cloud_s", "compute in the cloud", "T", 0, BOUND),
    Field(
        "device_load",
        "compute on each core of the device, if all requests were decided so",
        "the recent time between requests",
        0,
        BOUND,
    ),
    Field("edge_load", "the same for the edge", "the recent time between requests", 0, BOUND),
    Field(
        "uplink_load",
        "the same for sending on the uplink",
        "the recent time between requests",
        0,
        BOUND,
    ),
)
STATE = {field.name: index for index, field in enumerate(STATE_FIELDS)}
CANDIDATE = {field.name: index for index, field in enumerate(CANDIDATE_FIELDS)}

SCHEMA = "8"
"""Version of the features.

Raise it if the value of any feature changes: policies of another version are not loaded.
"""


def get_schema(cost_model: CostModel) -> str:
    """The name of the features that an `Encoder` of this cost model computes: their version, with
    `+job` beside a training job.
    """
    if cost_model.job is None:
        return SCHEMA
    return f"{SCHEMA}+job"


def list_state_fields(cost_model: CostModel) -> tuple[Field, ...]:
    """The fields of the state: STATE_FIELDS, and JOB_FIELDS if a training job runs beside the
    requests.
    """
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
    """[N, K] whether the candidate is allowed (`Predictor.find_allowed`), and no rule of thumb
    removes it (envs/cost/advice.py).
    """
    taus: Float32Array | None = None
    """[N, number of taus, len(TAU_FIELDS)] features of each tau; None without a training job."""
    tau_mask: BoolArray | None = None
    """[N, number of taus] the valid taus: all of them, or only the first round's if no tau is due.
    """

    def as_dict(self) -> dict[str, npt.NDArray[Any]]:
        """The arrays under the names of the observation space. Masks are int8 there."""
        arrays: dict[str, npt.NDArray[Any]] = {
            "state": self.state,
            "candidates": self.candidates,
            "mask": self.mask.view(np.int8),
        }
        if self.taus is not None and self.tau_mask is not None:
            arrays |= {"taus": self.taus, "tau_mask": self.tau_mask.view(np.int8)}
        return arrays


# ---------------------------------------------------------------- computation of the fields

_STATE_TIMES = slice(STATE["mean_edge_backlog"] + 1)
_PRICES = slice(STATE["latency_price"], STATE["joule_price"] + 1)
_OTHERS_JOBS = slice(STATE["others_on_edge"], STATE["others_in_cloud"] + 1)
_MINIMA = slice(STATE["least_miss"], STATE["offloaded_load"] + 1)
_SUMMARY = slice(STATE["least_miss"], STATE["degraded_error"] + 1)
_SUMMARISED = np.array(
    [
        CANDIDATE[name]
        for name in (
            "miss",
            "error",
            "device_load",
            "extra_cost",
            "device_load",
            "extra_cost",
            "device_load",
        )
    ]
)
"""The candidates' feature for each field of _MINIMA.

The last is replaced by the load on the bottleneck.
"""
_SUMMARY_ZOOM = 20.0
_CANDIDATE_TIMES = slice(CANDIDATE["others_imposed"], CANDIDATE["cloud_s"] + 1)
_COMPUTING = slice(CANDIDATE["device_s"], CANDIDATE["cloud_s"] + 1)
_PREDICTED = slice(CANDIDATE["latency"], CANDIDATE["wait"] + 1)
_PREDICTED_ROWS = slice(ROWS.index("latency_s"), ROWS.index("wait_s") + 1)
"""The rows of a Timeline that are the fields _PREDICTED, in the same order."""
_LOADING = np.array([CANDIDATE[name] for name in ("device_s", "edge_s", "uplink_s")])
_TIME_FACTORS = np.array([[INPUT[f"{tier}_time"]] for tier in TIERS])
_SHORTEST_S = 1e-6
_BLOCK = 6144
"""Number of (state, candidate) pairs that are encoded at once, to stay in the processor's cache."""
_MASKED_COST = np.float32(1e20)
"""The cost of a masked candidate before clipping.

It is so large that both cost features become BOUND.
"""


def _build_state_matrix(cost_model: CostModel) -> Float32Array:
    """[S, INPUTS]: the coefficients of the input rows with a T of one second.

    The result is 0 for the fields that are not linear in them.
    """
    row = dict(zip(INPUTS, np.eye(len(INPUTS)), strict=True))
    tail_s = cost_model.radio_power.radio_states.tail_s
    times = (
        "device_backlog",
        "edge_backlog",
        "cloud_backlog",
        "uplink_delay",
        "wan_delay",
        "edge_age",
        "cloud_age",
        "deadline",
    )
    columns = {
        **{name: row[f"{name}_s"] for name in (*times, "mean_edge_backlog")},
        **{name: row[name] for name in ("uplink_queue", "wan_queue")},
        **{
            name: (row[name] - np.log(1e6) * row["one"]) / 2
            for name in ("uplink_log_rate", "wan_log_rate")
        },
        **{
            name: row[name]
            for name in (
                "edge_reachable",
                "cloud_reachable",
                "uplink_spread",
                "neighbours_load",
                "mean_neighbours_load",
            )
        },
        **{name: row[name] / 8 for name in ("device_num_own", "edge_num_own")},
        **{name: row[name] / 16 for name in ("edge_num_waiting", "num_in_flight")},
        "uplink_age": row["uplink_age_s"] / 2,
        "arrivals": row["arrival_rate_per_s"] / 4,
        "uplink_overdue": row["uplink_overdue_s"] * 8,
        "uplink_trend": row["uplink_log_rate"] - row["mean_uplink_log_rate"],
        "log_gap": row["log_mean_gap"] / 2,
        "arrival_trend": row["log_mean_gap"] - row["log_recent_gap"],
        "radio_idle": row["radio_idle_s"] * (1 / tail_s if tail_s else 0.0),
    }
    return np.stack([columns.get(field.name, 0 * row["one"]) for field in STATE_FIELDS]).astype(
        np.float32
    )


class Encoder:
    """Computes features of observations for one cost model.

    Use one instance per thread, because buffers are reused.
    """

    def __init__(self, cost_model: CostModel) -> None:
        self.cost_model = cost_model
        self._predictor = Predictor(cost_model, np.float32)
        self._advice = Advice(self._predictor)
        self._fleet = FleetPrice(remove_tuning(cost_model), np.float32)
        self._block = max(1, _BLOCK // cost_model.num_decisions)
        self._state_matrix = _build_state_matrix(cost_model)
        self._computing_s = np.array([cost_model.mean(f"{tier}_s") for tier in TIERS], np.float32)[
            :, :, None
        ]
        load_factors = [
            cost_model.cores("device").load_factor,
            cost_model.cores("edge").load_factor,
            1.0,
        ]
        self._load_factors = np.array(load_factors, np.float32)[:, None, None]
        """[_LOADING, 1, 1]: a machine with more cores is occupied for less of a request's time."""
        self._errors = cost_model.mean("expected_error")[:, None]
        self._largest_error = float(self._errors.max())
        is_local = cost_model.mean("uplink_bytes")[:, None] == 0
        groups = np.stack([np.ones_like(is_local)] * 3 + [is_local] * 2 + [~is_local] * 2)
        self._outside_group = np.where(groups, 0, BOUND).astype(np.float32)
        """[_MINIMA, K, 1]: BOUND for the candidates that do not count for a minimum."""
        joules = cost_model.compute_power.compute_above_idle_joules(
            float(np.mean(cost_model.device_s))
        )
        self._mean_bytes_and_joules = float(np.mean(cost_model.uplink_bytes)), joules
        self._job = (
            JobEncoder(cost_model.job, cost_model.deadline_s)
            if cost_model.job is not None
            else None
        )

    @property
    def space(self) -> spaces.Dict:
        """The Gymnasium space of one observation's features."""
        # Imported here because nodes and the daemon use this module without gymnasium.
        from gymnasium import spaces

        def make_box(fields: tuple[Field, ...], *num_rows: int) -> spaces.Box:
            low = np.array([field.low for field in fields], np.float32)
            high = np.array([field.high for field in fields], np.float32)
            return spaces.Box(
                np.tile(low, (*num_rows, 1)), np.tile(high, (*num_rows, 1)), dtype=np.float32
            )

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

    def _encode(
        self, raw: RawState, state: Float32Array, candidates: Float32Array, mask: BoolArray
    ) -> None:
        """Fill the three arrays."""
        timeline = self._predictor.run(raw)
        allowed = self._predictor.find_allowed(raw, timeline).T
        mask[...] = self._advice.narrow(allowed, timeline).T
        deadline_s = timeline.inputs.deadline_s + timeline.inputs.waited_s + _SHORTEST_S
        longer_s = deadline_s - self.cost_model.deadline_s
        miss_cost = (
            self._predictor.price_of_miss
            + self.cost_model.objective.latency_per_s * longer_s
            + timeline.goal_prices[0]
        )
        cost = np.where(allowed, timeline.cost, _MASKED_COST)
        least = np.minimum.reduce(cost)
        cost_unit = (least + LEAST_RISK * miss_cost) / USUAL_COST

        fields = self._encode_candidates(raw, timeline, deadline_s)
        fields[CANDIDATE["extra_cost"]] = (cost - least) / cost_unit
        fields[CANDIDATE["cost"]] = cost * (COST_ZOOM / miss_cost)
        candidates[...] = np.minimum(fields, BOUND, out=fields).T

        of_state = self._encode_state(raw, timeline, deadline_s, miss_cost)
        of_state[STATE["log_stakes"]] = np.log(miss_cost / cost_unit) / 2
        self._summarise(fields, allowed, of_state)
        np.minimum(np.maximum(of_state, -BOUND), BOUND, out=state.T)

    def _summarise(self, candidates: Float32Array, allowed: BoolArray, state: Float32Array) -> None:
        """Fill the fields _SUMMARY of `state` [S, N], from `candidates` [F, K, N] and `allowed`
        [K, N].
        """
        values = candidates.take(_SUMMARISED, axis=0)
        np.maximum.reduce(candidates[CANDIDATE["device_load"] :], out=values[-1])
        state[STATE["degraded_load"]] = np.minimum.reduce(values[-1])
        state[STATE["degraded_error"]] = self._largest_error

        np.maximum(values, self._outside_group, out=values)
        np.minimum.reduce(values, axis=1, where=allowed, initial=BOUND, out=state[_MINIMA])
        state[_SUMMARY] = np.arcsinh(_SUMMARY_ZOOM * state[_SUMMARY]) / 2

    def _encode_state(
        self, raw: RawState, timeline: Timeline, deadline_s: FloatArray, miss_cost: FloatArray
    ) -> Float32Array:
        """[S, N], not clipped, and without `log_stakes` and the summary."""
        fields: npt.NDArray[Any] = self._state_matrix @ timeline.inputs.rows
        fields[_STATE_TIMES] /= deadline_s
        fields[STATE["arrivals"]] *= deadline_s
        fields[STATE["log_gap"]] -= np.log(deadline_s) / 2
        objective = self.cost_model.objective
        num_bytes, joules = self._mean_bytes_and_joules
        prices = fields[_PRICES]
        prices[0] = objective.latency_per_s * deadline_s
        prices[1] = objective.error
        prices[2] = (objective.uplink_per_byte + timeline.goal_prices[1]) * num_bytes
        prices[3] = (objective.energy_per_joule + timeline.goal_prices[2]) * joules
        np.sqrt(np.minimum(prices / miss_cost, 1.0), out=prices)
        if raw.contention is not None:
            fields[STATE["log_others"]] = (
                np.log1p(np.minimum(raw.contention[NUM_OTHERS], MAX_OTHERS)) / 2
            )
            fields[STATE["crowd"]] = estimate_crowd(raw, self.cost_model.deadline_s)
            fields[_OTHERS_JOBS] = np.log1p(np.minimum(raw.contention[OTHERS_JOBS], MAX_COUNT)) / 2
        return fields

    def _encode_candidates(
        self, raw: RawState, timeline: Timeline, deadline_s: FloatArray
    ) -> Float32Array:
        """[F, K, N], not clipped, and without the two costs."""
        fields = np.zeros((len(CANDIDATE_FIELDS), *timeline.cost.shape), np.float32)
        fields[CANDIDATE["miss"]] = timeline.miss
        fields[CANDIDATE["error"]] = self._errors
        fields[_PREDICTED] = timeline.rows[_PREDICTED_ROWS]
        fields[_COMPUTING] = self._computing_s * timeline.inputs.rows[_TIME_FACTORS]
        fields[CANDIDATE["device_load"] :] = fields[_LOADING] * (
            self._load_factors / timeline.inputs.mean_gap_s
        )
        if raw.contention is not None:
            crowd = estimate_crowd(raw, self.cost_model.deadline_s)
            margin = compute_margin(raw.contention, crowd, self._fleet.factors)
            left_s = timeline.inputs.deadline_s
            fields[CANDIDATE["contention_miss"]] = self._fleet.estimate_risk(
                timeline.latency_s, timeline.miss, left_s, margin
            )
            fields[CANDIDATE["others_imposed"]] = self._fleet.estimate_lost_s(raw, np.ones((3, 1)))
            fields[CANDIDATE["edge_imposed"]] *= 1 + CROWD_QUEUE_FACTORS[-1] * crowd

        fields[_CANDIDATE_TIMES] /= deadline_s
        # The imposed delays of a small image are extrapolated from the mean one's, and may be
        # negative.
        return np.maximum(fields, 0.0, out=fields)
