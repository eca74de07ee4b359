"""The features of observations, which are the input of learned policies.

`Encoder` computes `state` float32 [N, S], `candidates` float32 [N, K, F] with one row for each
decision, and `mask` bool [N, K]. All features are divided by the unit in the tables below and
clipped to [-5, 5]. T is the request's whole deadline. M is the cost of a missed request at the
present prices, so no feature depends on the unit of cost.

The candidates' features are predictions (envs/cost/predictor.py). The predicted cost is that of the
request alone. The other features tell how much of each machine and link a candidate takes from
other requests. `queue_regret` and `pruned` are both 0 for the choice of the queue price, which a
policy may overrule.

A network scores each candidate alone. So some fields of the state summarise the alternatives,
which later requests have too. Their unit "log" is asinh(20 x) / 2 of a candidate's feature x, which
is 5 if there is no such candidate.

Stored policies name their features (names.py). So a feature never changes its value: add another.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.action_mask import ActionMask
from drlctl.envs.cost.fleet_price import (
    CROWD_QUEUE_FACTORS,
    FleetPrice,
    compute_margin,
    estimate_crowd,
)
from drlctl.envs.cost.latency import INPUT, INPUTS, MAX_COUNT, MAX_SECONDS
from drlctl.envs.cost.model import CostModel, remove_tuning
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.pruning import Pruning
from drlctl.envs.cost.risk import estimate_miss_by_record
from drlctl.envs.cost.timeline import ROWS, BoolArray, Timeline
from drlctl.envs.features.field import BOUND, Field
from drlctl.envs.features.job import JOB_FIELDS, TAU_FIELDS, JobEncoder
from drlctl.envs.features.names import FeatureNames
from drlctl.envs.observation_batch import NUM_OTHERS, OTHERS_JOBS, FloatArray, RawState
from drlctl.runtime.messages import TIERS, Observation

if TYPE_CHECKING:
    from gymnasium import spaces

Float32Array = npt.NDArray[np.float32]

COST_ZOOM = 4.0
"""The value of the feature `cost` for a candidate that costs as much as a miss."""
USUAL_COST = 0.5
"""Extra costs and the rewards of a training are scaled as if a request cost this much."""
LEAST_RISK = 0.01
"""Share of a miss's price that is added to the least predicted cost when scaling extra costs."""
LEAST_ON_TIME_COST = 0.001
"""The same for the costs without a miss, which do not grow with its price."""
MAX_OTHERS = 31
"""The most other devices that the feature `log_others` counts."""

# Each field has a name, a meaning, a unit, and its lowest and highest value.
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
    Field("recent_misses", "share of the last 32 or so requests that have missed", "log", 0, BOUND),
    Field("device_excess", "their compute time on the device / the usual one - 1", "log", 0, BOUND),
    Field("device_noise", "its standard deviation", "log", 0, BOUND),
    Field(
        "offload_excess", "how much later than estimated their offloads ended / T", "log", 0, BOUND
    ),
    Field("offload_noise", "its standard deviation", "log", 0, BOUND),
    Field(
        "reserve", "time that the device keeps for a backup / T; 0 if uninsured", "log", 0, BOUND
    ),
    Field("log_grace", "ln(1 + time from deadline to timeout / T); 0 if it is hard", "2", 0, BOUND),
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
    Field("bottleneck_load", "the largest of these three loads", "the same", 0, BOUND),
    Field(
        "extra_on_time_cost",
        "predicted cost without a miss, above the least allowed one; 5 where not allowed",
        "2 (that least cost + M/1000)",
        0,
        BOUND,
    ),
    Field("miss_by_record", "probability of a miss, by the recent excess and noise", "1", 0, 1),
    Field("pruned", "1 if the mask or the heuristics' rules of thumb discard it", "1", 0, 1),
    Field(
        "queue_regret",
        "sqrt(untuned queue price above the least unpruned one / the unit); 5 where masked",
        "2 (that least price + M/100)",
        0,
        BOUND,
    ),
)
STATE = {field.name: index for index, field in enumerate(STATE_FIELDS)}
CANDIDATE = {field.name: index for index, field in enumerate(CANDIDATE_FIELDS)}


def list_state_fields(cost_model: CostModel) -> tuple[Field, ...]:
    """List STATE_FIELDS, and JOB_FIELDS if a training job runs beside the requests."""
    if cost_model.job is None:
        return STATE_FIELDS
    return (*STATE_FIELDS, *JOB_FIELDS)


def list_feature_names(cost_model: CostModel) -> FeatureNames:
    """List the names of all features of this cost model."""
    return FeatureNames(
        state=tuple(field.name for field in list_state_fields(cost_model)),
        candidates=tuple(field.name for field in CANDIDATE_FIELDS),
        taus=tuple(field.name for field in TAU_FIELDS) if cost_model.job is not None else (),
    )


class Features(NamedTuple):
    """Features of N observations with K candidates each."""

    state: Float32Array
    """[N, S]"""
    candidates: Float32Array
    """[N, K, F]"""
    mask: BoolArray
    """[N, K] the action mask. envs/cost/action_mask.py lists its rules."""
    taus: Float32Array | None = None
    """[N, number of taus, len(TAU_FIELDS)] features of each tau; None without a training job."""
    tau_mask: BoolArray | None = None
    """[N, number of taus] the valid taus: all, or only the first round's if no tau is due."""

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

# Ranges of adjacent fields, which are computed in one operation.
_STATE_TIMES = slice(STATE["mean_edge_backlog"] + 1)
_PRICES = slice(STATE["latency_price"], STATE["joule_price"] + 1)
_OTHERS_JOBS = slice(STATE["others_on_edge"], STATE["others_in_cloud"] + 1)
_MINIMA = slice(STATE["least_miss"], STATE["offloaded_load"] + 1)
_SUMMARY = slice(STATE["least_miss"], STATE["degraded_error"] + 1)
_RECORD = slice(STATE["recent_misses"], STATE["reserve"] + 1)
_RECORD_TIMES = slice(STATE["offload_excess"], STATE["log_grace"] + 1)
_SUMMARISED = np.array(
    [
        CANDIDATE["miss"],  # least_miss
        CANDIDATE["error"],  # least_error
        CANDIDATE["device_load"],  # least_device_load
        CANDIDATE["extra_cost"],  # local_extra_cost
        CANDIDATE["device_load"],  # local_load
        CANDIDATE["extra_cost"],  # offloaded_extra_cost
        CANDIDATE["bottleneck_load"],  # offloaded_load
    ]
)
"""The candidates' feature for each field of _MINIMA."""
_SUMMARY_ZOOM = 20.0
_CANDIDATE_TIMES = slice(CANDIDATE["others_imposed"], CANDIDATE["cloud_s"] + 1)
_COMPUTING = slice(CANDIDATE["device_s"], CANDIDATE["cloud_s"] + 1)
_PREDICTED = slice(CANDIDATE["latency"], CANDIDATE["wait"] + 1)
_PREDICTED_ROWS = slice(ROWS.index("latency_s"), ROWS.index("wait_s") + 1)
"""The rows of a Timeline that are the fields _PREDICTED, in the same order."""
_LOADS = slice(CANDIDATE["device_load"], CANDIDATE["uplink_load"] + 1)
_LOADING = np.array([CANDIDATE[name] for name in ("device_s", "edge_s", "uplink_s")])
"""The times from which the fields _LOADS are computed."""
_TIME_FACTORS = np.array([[INPUT[f"{tier}_time"]] for tier in TIERS])
_SHORTEST_S = 1e-6
_BLOCK = 6144
"""Number of (state, candidate) pairs that are encoded at once, to stay in the processor's cache."""
_MASKED_COST = np.float32(1e20)
"""The cost of a masked candidate before clipping.

It is so large that both cost features become BOUND.
"""


def _compress(values: Float32Array) -> Float32Array:
    """Convert values to the unit "log"."""
    return np.asarray(np.arcsinh(_SUMMARY_ZOOM * values) / 2, np.float32)


def _build_state_matrix(cost_model: CostModel) -> Float32Array:
    """Build the matrix [S, INPUTS] that maps the predictor's input rows to the state's fields.

    It assumes a T of one second. Its rows are 0 for the fields that are not linear in the inputs.
    """
    row = dict(zip(INPUTS, np.eye(len(INPUTS)), strict=True))
    log_megabyte = np.log(1e6) * row["one"]
    tail_s = cost_model.radio_power.radio_states.tail_s
    per_tail = 1 / tail_s if tail_s else 0.0
    formulas = {
        "device_backlog": row["device_backlog_s"],
        "edge_backlog": row["edge_backlog_s"],
        "cloud_backlog": row["cloud_backlog_s"],
        "uplink_queue": row["uplink_queue"],
        "wan_queue": row["wan_queue"],
        "uplink_delay": row["uplink_delay_s"],
        "wan_delay": row["wan_delay_s"],
        "edge_age": row["edge_age_s"],
        "cloud_age": row["cloud_age_s"],
        "deadline": row["deadline_s"],
        "uplink_overdue": row["uplink_overdue_s"] * 8,
        "mean_edge_backlog": row["mean_edge_backlog_s"],
        "uplink_log_rate": (row["uplink_log_rate"] - log_megabyte) / 2,
        "wan_log_rate": (row["wan_log_rate"] - log_megabyte) / 2,
        "uplink_age": row["uplink_age_s"] / 2,
        "edge_reachable": row["edge_reachable"],
        "cloud_reachable": row["cloud_reachable"],
        "device_num_own": row["device_num_own"] / 8,
        "edge_num_own": row["edge_num_own"] / 8,
        "edge_num_waiting": row["edge_num_waiting"] / 16,
        "num_in_flight": row["num_in_flight"] / 16,
        "arrivals": row["arrival_rate_per_s"] / 4,
        "uplink_trend": row["uplink_log_rate"] - row["mean_uplink_log_rate"],
        "uplink_spread": row["uplink_spread"],
        "log_gap": row["log_mean_gap"] / 2,
        "arrival_trend": row["log_mean_gap"] - row["log_recent_gap"],
        "neighbours_load": row["neighbours_load"],
        "mean_neighbours_load": row["mean_neighbours_load"],
        "radio_idle": row["radio_idle_s"] * per_tail,
        "recent_misses": row["miss_share"],
        "device_excess": row["device_excess"],
        "device_noise": row["device_noise"],
        "offload_excess": row["offload_excess_s"],
        "offload_noise": row["offload_noise_s"],
        "log_grace": row["grace_s"],
    }
    zeros = np.zeros(len(INPUTS))
    return np.array([formulas.get(field.name, zeros) for field in STATE_FIELDS], np.float32)


class Encoder:
    """Turns observations into the features that a learned policy sees.

    Use one instance per thread, because buffers are reused.

    Args:
        cost_model: The action set. Each of its K decisions is a candidate.
        needed: The names of the candidates' features that will be read; by default all. Others may
            stay 0, which saves time.

    Example:
        >>> import drlctl, gymnasium
        >>> env = gymnasium.make("drlctl/Placement-v0").unwrapped
        >>> _ = env.reset(seed=1)
        >>> features = drlctl.Encoder(env.cost_model).encode_one(env.observed)
        >>> features.state.shape, features.candidates.shape, features.mask.shape
        ((1, 55), (1, 8, 24), (1, 8))
        >>> env.close()
    """

    def __init__(self, cost_model: CostModel, needed: Collection[str] | None = None) -> None:
        self.cost_model = cost_model
        self._needed = frozenset(CANDIDATE if needed is None else needed)
        untuned = remove_tuning(cost_model)
        self._predictor = Predictor(untuned, np.float32)
        self._action_mask = ActionMask(self._predictor)
        self._pruning = Pruning(self._predictor)
        self._fleet = FleetPrice(untuned, np.float32)
        self._block = max(1, _BLOCK // cost_model.num_decisions)
        """The number of observations that are encoded at once."""
        self._job: JobEncoder | None = None
        if cost_model.job is not None:
            self._job = JobEncoder(cost_model.job, cost_model.deadline_s)

        # For the candidates.
        computing_s = [cost_model.mean(f"{tier}_s") for tier in TIERS]
        self._computing_s = np.array(computing_s, np.float32)[:, :, None]
        load_factors = [
            cost_model.cores("device").load_factor,
            cost_model.cores("edge").load_factor,
            1.0,
        ]
        self._load_factors = np.array(load_factors, np.float32)[:, None, None]
        """[_LOADING, 1, 1]: a machine with more cores is occupied for less of a request's time."""
        self._errors = cost_model.mean("expected_error")[:, None]
        self._sends = (cost_model.mean("uplink_bytes")[:, None] > 0).astype(np.float32)

        # For the state.
        self._state_matrix = _build_state_matrix(cost_model)
        is_usual = ~cost_model.needs_offer.take(cost_model.exit_path_decision)
        self._mean_bytes = float(np.mean(np.compress(is_usual, cost_model.uplink_bytes)))
        mean_device_s = float(np.mean(np.compress(is_usual, cost_model.device_s)))
        self._mean_joules = cost_model.compute_power.compute_above_idle_joules(mean_device_s)

        # For the state's summary of the candidates.
        is_local = self._sends == 0
        every = np.ones_like(is_local)
        groups = np.stack([every, every, every, is_local, is_local, ~is_local, ~is_local])
        self._outside_group = np.where(groups, 0, BOUND).astype(np.float32)
        """[_MINIMA, K, 1]: BOUND for the candidates that do not count for a minimum."""

    @property
    def space(self) -> spaces.Dict:
        """The Gymnasium space of one observation's features."""
        # Imported here because nodes and the daemon use this module without gymnasium.
        from gymnasium import spaces

        def make_box(fields: tuple[Field, ...], *num_rows: int) -> spaces.Box:
            low = np.array([field.low for field in fields], np.float32)
            high = np.array([field.high for field in fields], np.float32)
            repeats = (*num_rows, 1)
            return spaces.Box(np.tile(low, repeats), np.tile(high, repeats), dtype=np.float32)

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
        """Compute the features of a batch of observations.

        Args:
            raw: The N observations, in physical units.

        Returns:
            New arrays: `state` [N, S], `candidates` [N, K, F] and `mask` [N, K]. With a training
            job, there are also `taus` and `tau_mask`.
        """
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

        job_state, taus, tau_mask = self._job.encode(raw)
        state = np.concatenate((state, job_state), axis=1)
        return Features(state, candidates, mask, taus, tau_mask)

    def encode_one(self, observation: Observation) -> Features:
        """Compute the features of one request.

        Args:
            observation: What the device knows when it decides the request.

        Returns:
            The same arrays as from `encode`, with N = 1.
        """
        return self.encode(RawState.from_observation(observation))

    def _encode(
        self, raw: RawState, state: Float32Array, candidates: Float32Array, mask: BoolArray
    ) -> None:
        """Write the features of N observations into `state`, `candidates` and `mask`.

        The computation uses the transposed layout, in which N is the last axis.
        """
        timeline = self._predictor.run(raw)
        allowed, unmasked = self._action_mask.compute(raw, timeline)
        mask[...] = unmasked.T

        # The units: `deadline_s` is T, `miss_cost` is M, and `cost_unit` is that of `extra_cost`.
        deadline_s = timeline.inputs.deadline_s + timeline.inputs.waited_s + _SHORTEST_S
        longer_s = deadline_s - self.cost_model.deadline_s
        longer_cost = self.cost_model.objective.latency_per_s * longer_s
        miss_cost = self._predictor.price_of_miss + longer_cost + timeline.goal_prices[0]
        cost = np.where(allowed, timeline.cost, _MASKED_COST)
        least = np.minimum.reduce(cost)
        cost_unit = (least + LEAST_RISK * miss_cost) / USUAL_COST

        candidate_fields = self._encode_candidates(raw, timeline, deadline_s)
        candidate_fields[CANDIDATE["extra_cost"]] = (cost - least) / cost_unit
        candidate_fields[CANDIDATE["cost"]] = cost * (COST_ZOOM / miss_cost)
        if "extra_on_time_cost" in self._needed:
            on_time = self._compute_extra_on_time_cost(timeline, allowed, miss_cost)
            candidate_fields[CANDIDATE["extra_on_time_cost"]] = on_time
        if not self._needed.isdisjoint(("pruned", "queue_regret")):
            unpruned = self._pruning.prune(raw, timeline, unmasked)
            candidate_fields[CANDIDATE["pruned"]] = ~unpruned
            regret = self._compute_regret(timeline, unmasked, unpruned, miss_cost)
            candidate_fields[CANDIDATE["queue_regret"]] = regret
        np.minimum(candidate_fields, BOUND, out=candidate_fields)
        candidates[...] = candidate_fields.T

        state_fields = self._encode_state(raw, timeline, deadline_s, miss_cost)
        state_fields[STATE["log_stakes"]] = np.log(miss_cost / cost_unit) / 2
        self._summarise(candidate_fields, allowed, self._predictor.find_offered(raw), state_fields)
        np.minimum(np.maximum(state_fields, -BOUND), BOUND, out=state.T)

    def _compute_extra_on_time_cost(
        self, timeline: Timeline, allowed: BoolArray, miss_cost: FloatArray
    ) -> FloatArray:
        """Compute the feature `extra_on_time_cost`, [K, N], not yet limited to BOUND.

        With it, a policy can discount predicted risks that never come true.
        """
        cost = np.where(allowed, self._action_mask.compute_on_time_cost(timeline), _MASKED_COST)
        least = np.minimum.reduce(cost)
        unit = (abs(least) + LEAST_ON_TIME_COST * miss_cost) / USUAL_COST
        extra: FloatArray = (cost - least) / unit
        return extra

    def _compute_regret(
        self, timeline: Timeline, unmasked: BoolArray, unpruned: BoolArray, miss_cost: FloatArray
    ) -> FloatArray:
        """Compute the feature `queue_regret`, [K, N], not yet limited to BOUND."""
        price = np.where(unmasked, self._predictor.compute_queue_cost(timeline), _MASKED_COST)
        least = np.minimum.reduce(price, where=unpruned, initial=_MASKED_COST)
        unit = (least + LEAST_RISK * miss_cost) / USUAL_COST
        regret: FloatArray = np.sqrt(np.maximum(price - least, 0.0) / unit)
        return regret

    def _summarise(
        self, candidates: Float32Array, allowed: BoolArray, offered: BoolArray, state: Float32Array
    ) -> None:
        """Fill in the fields of the state that summarise the candidates.

        Args:
            candidates: The candidates' features, [F, K, N].
            allowed: Whether each candidate is allowed, [K, N].
            offered: Whether it exists for the request, which one with an offered codec may not.
            state: The state's features, [S, N]. Its fields _SUMMARY are overwritten.
        """
        # These two include the candidates that are not allowed.
        state[STATE["degraded_load"]] = np.minimum.reduce(
            candidates[CANDIDATE["bottleneck_load"]], where=offered, initial=BOUND
        )
        state[STATE["degraded_error"]] = np.maximum.reduce(self._errors * offered)

        values = np.maximum(candidates.take(_SUMMARISED, axis=0), self._outside_group)
        np.minimum.reduce(values, axis=1, where=allowed, initial=BOUND, out=state[_MINIMA])
        state[_SUMMARY] = _compress(state[_SUMMARY])

    def _encode_state(
        self, raw: RawState, timeline: Timeline, deadline_s: FloatArray, miss_cost: FloatArray
    ) -> Float32Array:
        """Compute the state's fields [S, N], unclipped, except `log_stakes` and the summary."""
        fields: npt.NDArray[Any] = self._state_matrix @ timeline.inputs.rows
        fields[_STATE_TIMES] /= deadline_s
        fields[STATE["arrivals"]] *= deadline_s
        fields[STATE["log_gap"]] -= np.log(deadline_s) / 2

        if raw.reserve is not None:
            fields[STATE["reserve"]] = np.minimum(raw.reserve[0], MAX_SECONDS)
        fields[_RECORD_TIMES] /= deadline_s
        fields[_RECORD] = _compress(fields[_RECORD])
        fields[STATE["log_grace"]] = np.log1p(fields[STATE["log_grace"]]) / 2

        objective = self.cost_model.objective
        goal_per_byte = timeline.goal_prices[1]
        goal_per_joule = timeline.goal_prices[2]
        prices = fields[_PRICES]  # a view: the prices of latency, an error, bytes and joules
        prices[0] = objective.latency_per_s * deadline_s
        prices[1] = objective.error
        prices[2] = (objective.uplink_per_byte + goal_per_byte) * self._mean_bytes
        prices[3] = (objective.energy_per_joule + goal_per_joule) * self._mean_joules
        np.sqrt(np.minimum(prices / miss_cost, 1.0), out=prices)

        if raw.contention is not None:
            num_others = np.minimum(raw.contention[NUM_OTHERS], MAX_OTHERS)
            fields[STATE["log_others"]] = np.log1p(num_others) / 2
            fields[STATE["crowd"]] = estimate_crowd(raw, self.cost_model.deadline_s)
            fields[_OTHERS_JOBS] = np.log1p(np.minimum(raw.contention[OTHERS_JOBS], MAX_COUNT)) / 2
        return fields

    def _encode_candidates(
        self, raw: RawState, timeline: Timeline, deadline_s: FloatArray
    ) -> Float32Array:
        """Compute the candidates' fields [F, K, N], not yet limited to BOUND, except both costs."""
        fields = np.zeros((len(CANDIDATE_FIELDS), *timeline.cost.shape), np.float32)
        fields[CANDIDATE["miss"]] = timeline.miss
        fields[CANDIDATE["error"]] = self._errors
        fields[_PREDICTED] = timeline.rows[_PREDICTED_ROWS]
        fields[_COMPUTING] = self._computing_s * timeline.inputs.rows[_TIME_FACTORS]
        fields[_LOADS] = fields[_LOADING] * (self._load_factors / timeline.inputs.mean_gap_s)
        fields[CANDIDATE["bottleneck_load"]] = np.maximum.reduce(fields[_LOADS])
        if "miss_by_record" in self._needed:
            fields[CANDIDATE["miss_by_record"]] = estimate_miss_by_record(
                timeline.inputs,
                sends=self._sends,
                latency_s=timeline.latency_s,
                on_device_s=timeline.late_s[0] + fields[CANDIDATE["device_s"]],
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
