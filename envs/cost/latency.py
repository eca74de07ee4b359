"""The linear terms of a request's latency, as a matrix product of coefficients and states.

`build_linear_terms` has the coefficients of V exit paths (envs/cost/exit_paths.py), and `Inputs`
has the rows of N states. Their product gives every term for every exit path in every state.
`envs/cost/predictor.py` computes latencies from these terms.

For example, the term `uplink_s` is bytes / rate. Its coefficient is the exit path's bytes, and its
input row is `uplink_inverse_rate`, 1 / rate. The builders write such a formula as
`column[fact] * row[input]`. A `column` has a fact of each exit path, [V, 1]. A `row` is the unit
vector of an input, [COLUMNS]. So their product is a matrix of coefficients, [V, COLUMNS].
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import RAW_FIELDS, ROW, FloatArray, RawState
from drlctl.runtime.core.reports.trends import LEAST_GAP_S
from drlctl.runtime.messages import TIERS, Tier

INPUTS = {
    "one": "1",
    "squared_edge": "arrival_rate_per_s * the edge's load factor^2; see `compute_machine_factors`",
    "squared_device": "the same for the device",
    "cloud_time": "the time factor of the cloud, 1",
    "edge_time": "the time factor of the route's edge",
    "device_time": "the time factor of the device",
    "cloud_busy": "1 if the cloud has a backlog, else 0",
    "edge_busy": "the same for the edge, times its time factor",
    "device_busy": "the same for the device",
    "arrivals_edge": "arrival_rate_per_s * edge_left * its load factor",
    "arrivals_device": "arrival_rate_per_s * device_backlog_s * its load factor",
    "arrivals_uplink": "arrival_rate_per_s * uplink_inverse_rate * uplink_queue",
    "arrivals_inverse_rate": "arrival_rate_per_s * uplink_inverse_rate^2",
    "wan_queue": "seconds until the outstanding bytes have been sent on the wan",
    "uplink_queue": (
        "the same for the uplink, plus the time by which its next acknowledgement is late"
    ),
    "uplink_inverse_rate": "seconds per byte",
    "wan_inverse_rate": "seconds per byte",
    "cloud_left": "the cloud's expected backlog",
    "edge_left": "the same for the edge",
    **dict.fromkeys(RAW_FIELDS, "the raw field, clipped"),
    "uplink_log_rate": "ln(bytes per second)",
    "wan_log_rate": "ln(bytes per second)",
    "mean_uplink_log_rate": "ln(bytes per second)",
    "log_mean_gap": "ln(seconds)",
    "log_recent_gap": "ln(seconds)",
}
"""Rows of `Inputs` and their meanings.

The order matters, because `Inputs.fill` computes adjacent rows in one operation.

The rows that multiply a request's own compute time or bytes also include its `input_scale`.
"""
INPUT = {name: index for index, name in enumerate(INPUTS)}

COLUMNS = tuple(INPUTS)[: INPUT["wan_delay_s"] + 1]
"""The first rows, which the linear terms are computed from."""

_UNIT_ROWS = dict(zip(COLUMNS, np.eye(len(COLUMNS)), strict=True))
LINEAR = (
    "device_late", "uplink_late", "edge_late", "wan_late", "cloud_late", "latency_s",
    "uplink_s", "wan_s", "device_imposed", "uplink_imposed", "edge_imposed",
)  # fmt: skip
"""Names of the terms that `build_linear_terms` has coefficients for, in its order."""

MIN_RATE_BYTES_PER_S = 1.0
"""Lower limit of estimated link rates, as in runtime/transport/link_rates.py."""
MAX_SECONDS = 1e4
MAX_BYTES = 1e12
MAX_RATE = 1e12
MAX_COUNT = 1e4
"""Upper limits of the raw fields, which keep products finite in float32.

MAX_COUNT also limits arrivals per second.
"""

_Columns = Mapping[str, FloatArray]


@cache
def _build_limits() -> tuple[FloatArray, FloatArray]:
    """Build the lowest and the highest value of each raw field, [RAW_FIELDS, 1] each."""
    low = np.zeros((len(RAW_FIELDS), 1))
    high = np.full((len(RAW_FIELDS), 1), MAX_COUNT)
    for name, row in ROW.items():
        if name.endswith("_rate_bytes_per_s"):
            low[row] = MIN_RATE_BYTES_PER_S
            high[row] = MAX_RATE
        elif name.endswith("_gap_s"):
            low[row] = LEAST_GAP_S
            high[row] = MAX_SECONDS
        elif name.endswith("_bytes"):
            high[row] = MAX_BYTES
        elif name.endswith("_s") and not name.endswith("_per_s"):
            high[row] = MAX_SECONDS
        elif name.endswith("_reachable"):
            high[row] = 1.0
    return low, high


class Inputs:
    """The rows INPUTS for N states, in buffers that `fill` overwrites.

    `fill` also sets the most used rows as attributes. With N = 1 these are scalars, on which numpy
    is several times faster.
    """

    def __init__(self, num: int, dtype: npt.DTypeLike) -> None:
        self.rows: FloatArray = np.ones((len(INPUTS), num), dtype)
        """[INPUTS, N]"""
        self.columns = self.rows[: len(COLUMNS)]
        low, high = _build_limits()
        self._low = np.repeat(low, num, axis=1).astype(dtype)
        self._high = np.repeat(high, num, axis=1)
        self._scratch = np.empty(num, dtype)
        self.has_factors = False
        """Whether the last `fill` had machines or input sizes other than the cost model's."""
        self.pressure: FloatArray | None = None
        """`RawState.pressure` of the last `fill`."""
        self.frame_gap_s: FloatArray | None = None
        """The same for `RawState.frame_gap_s`."""

        # The arrays below are views of `rows`. They are made once, because `fill` runs for every
        # decision.
        self._values = self.rows[:, 0] if num == 1 else self.rows
        self._times = self._slice_rows("cloud_time", "device_time")
        self._scaled = self._slice_rows("squared_edge", "arrivals_inverse_rate")
        self._squared = self._slice_rows("squared_edge", "squared_device")
        self._raw = self._slice_rows(RAW_FIELDS[0], RAW_FIELDS[-1])
        self._backlogs = self._slice_rows("cloud_backlog_s", "edge_backlog_s")
        self._busy = self._slice_rows("cloud_busy", "device_busy")
        self._three_backlogs = self._slice_rows("cloud_left", "device_backlog_s")
        self._left = self._slice_rows("cloud_left", "edge_left")
        self._rates = self._slice_rows("uplink_rate_bytes_per_s", "wan_rate_bytes_per_s")
        self._inverse_rates = self._slice_rows("uplink_inverse_rate", "wan_inverse_rate")
        self._wan_then_uplink_inverse_rate = self._inverse_rates[::-1]
        self._uplink_inverse_rate = self._inverse_rates[0]
        self._outstanding = self._slice_rows("wan_outstanding_bytes", "uplink_outstanding_bytes")
        self._queues = self._slice_rows("wan_queue", "uplink_queue")
        self._arrivals = self.rows[INPUT["arrival_rate_per_s"]]
        self._log_rates = self._slice_rows("uplink_log_rate", "wan_log_rate")
        self._edge_then_device = self._slice_rows("edge_left", "device_backlog_s")
        self._arrivals_edge_then_device = self._slice_rows("arrivals_edge", "arrivals_device")
        self._queue_then_inverse_rate = self._slice_rows("uplink_queue", "uplink_inverse_rate")
        self._arrivals_queue_then_inverse_rate = self._slice_rows(
            "arrivals_uplink", "arrivals_inverse_rate"
        )
        self._uplink_queue = self["uplink_queue"]
        self._overdue = self["uplink_overdue_s"]
        self._means = self._slice_rows("mean_uplink_rate_bytes_per_s", "recent_gap_s")
        self._log_means = self._slice_rows("mean_uplink_log_rate", "log_recent_gap")

    def fill(self, raw: RawState, cost_model: CostModel) -> None:
        """Compute the rows from N raw states."""
        np.minimum(raw.matrix, self._high, out=self._raw)
        np.maximum(self._raw, self._low, out=self._raw)

        # `cloud_left` and `edge_left` are copies of the backlogs, which lie next to the device's
        # backlog.
        self._left[...] = self._backlogs
        np.sign(self._three_backlogs, out=self._busy)

        # The links' queues.
        np.reciprocal(self._rates, out=self._inverse_rates)
        np.multiply(self._outstanding, self._wan_then_uplink_inverse_rate, out=self._queues)
        np.add(self._uplink_queue, self._overdue, out=self._uplink_queue)

        # The products with the arrival rate, for the delays of later requests.
        np.multiply(self._edge_then_device, self._arrivals, out=self._arrivals_edge_then_device)
        np.multiply(self._arrivals, self._uplink_inverse_rate, out=self._scratch)
        np.multiply(
            self._queue_then_inverse_rate, self._scratch, out=self._arrivals_queue_then_inverse_rate
        )
        self._squared[...] = self._arrivals

        np.log(self._rates, out=self._log_rates)
        np.log(self._means, out=self._log_means)
        self._apply_factors(raw, cost_model)

        self.pressure = raw.pressure
        self.frame_gap_s = raw.frame_gap_s
        self.deadline_s = self._values[INPUT["deadline_s"]]
        self.waited_s = self._values[INPUT["waited_s"]]
        self.device_time = self._values[INPUT["device_time"]]
        self.mean_gap_s = self._values[INPUT["mean_gap_s"]]
        self.mean_neighbours_load = self._values[INPUT["mean_neighbours_load"]]
        self.uplink_overdue_s = self._values[INPUT["uplink_overdue_s"]]
        self.uplink_queue = self._values[INPUT["uplink_queue"]]
        self.uplink_spread = self._values[INPUT["uplink_spread"]]

    def _apply_factors(self, raw: RawState, cost_model: CostModel) -> None:
        """Scale the rows for machines and input sizes that differ from the cost model's."""
        if self.has_factors:  # the last call has left its time factors here
            self._times[:] = 1.0
        self.has_factors = raw.machines is not None or raw.input_scale is not None

        if raw.machines is not None:
            # Each of these pairs of rows is (edge, device). `factors` has their time factors, and
            # then their load factors.
            factors = compute_machine_factors(cost_model, raw.machines)
            self._times[1:] = factors[:2]
            self._busy *= self._times
            self._arrivals_edge_then_device *= factors[2:]
            self._squared *= factors[2:] ** 2

        if raw.input_scale is not None:
            # The last two are also part of `_scaled`, because they multiply the square of a time or
            # a size.
            for rows in (
                self._scaled,
                self._inverse_rates,
                self._squared,
                self["arrivals_inverse_rate"],
            ):
                np.multiply(rows, raw.input_scale, out=rows)

    def __getitem__(self, name: str) -> FloatArray:
        """The row of that name, [N]."""
        return self.rows[INPUT[name]]

    def _slice_rows(self, first: str, last: str) -> FloatArray:
        return self.rows[INPUT[first] : INPUT[last] + 1]


def compute_machine_factors(cost_model: CostModel, machines: FloatArray) -> FloatArray:
    """Compute the time factors of edge and device, and then their load factors, [4, N].

    `machines` is `RawState.machines`. A request adds its load factor times as much to a node's
    backlog as the cost model says.
    """
    times = np.clip(machines[:2], 1 / MAX_COUNT, MAX_COUNT)
    usual = np.array([[cost_model.cores("edge").number], [cost_model.cores("device").number]])
    cores = machines[2:]  # of edge and device; 0 stands for the usual number
    return np.concatenate([times, times * usual / np.where(cores > 0, cores, usual)])


def build_linear_terms(cost_model: CostModel) -> FloatArray:
    """Build the coefficients of COLUMNS for every term, float64 [LINEAR, V, COLUMNS].

    x_late        backlog of queue x (device, uplink, edge, wan, cloud) minus the time at which the
                  request would reach it without waiting; 0 if the exit path does not use x
    latency_s     latency without waiting
    uplink_s      sending time on the uplink; wan_s likewise
    x_imposed     arrival rate * ((queue + s)^2 - queue^2) / 2, where s is the time that the request
                  occupies x: how much longer later requests wait in total, if all of them use x.
                  One that arrives t seconds from now finds queue + s - t seconds of work in place
                  of queue - t, or of none

    On a tier with several cores, s is one core's share of the time. A request that finds a backlog
    there has only one thread.
    """
    # The keys of `per_file_byte` name the facts that latency depends on: the three compute times,
    # and the bytes on both links.
    column = {
        name: np.array(getattr(cost_model, name))[:, None] for name in cost_model.per_file_byte
    }
    device_s, edge_s = _compute_occupied_s(cost_model, column)
    sent_bytes = column["uplink_bytes"]
    row = _UNIT_ROWS

    terms = _build_time_terms(cost_model, column, row, fixed=1.0)
    for queue, amount, arrivals, squared in (
        ("device", device_s, "arrivals_device", "squared_device"),
        ("uplink", sent_bytes, "arrivals_uplink", "arrivals_inverse_rate"),
        ("edge", edge_s, "arrivals_edge", "squared_edge"),
    ):
        terms[f"{queue}_imposed"] = amount * row[arrivals] + amount**2 / 2 * row[squared]
    return np.array([terms[name] for name in LINEAR])


def build_file_terms(cost_model: CostModel, facts: Mapping[str, FloatArray]) -> FloatArray:
    """Build the change of the linear terms per byte by which an image file exceeds the mean.

    The result is float64 [LINEAR, V, COLUMNS]. `facts` is `CostModel.per_file_byte`, or a part of
    it with zeros for the rest. The imposed delays are quadratic in the size, and this is their
    derivative at the mean.
    """
    mean = {name: np.array(getattr(cost_model, name))[:, None] for name in cost_model.per_file_byte}
    change = {name: values[:, None] for name, values in facts.items()}
    device_s, edge_s = _compute_occupied_s(cost_model, mean)
    more_device_s, more_edge_s = _compute_occupied_s(cost_model, change)
    sent_bytes = mean["uplink_bytes"]
    more_bytes = change["uplink_bytes"]
    row = _UNIT_ROWS

    terms = _build_time_terms(cost_model, change, row, fixed=0.0)
    for queue, amount, more, arrivals, squared in (
        ("device", device_s, more_device_s, "arrivals_device", "squared_device"),
        ("uplink", sent_bytes, more_bytes, "arrivals_uplink", "arrivals_inverse_rate"),
        ("edge", edge_s, more_edge_s, "arrivals_edge", "squared_edge"),
    ):
        terms[f"{queue}_imposed"] = more * (row[arrivals] + amount * row[squared])
    return np.array([terms[name] for name in LINEAR])


def build_tensor_terms(cost_model: CostModel) -> FloatArray:
    """Build the corrections to an image file's terms for an input of tensors of the same size.

    The result is float64 [3, LINEAR, V, COLUMNS]: the coefficients of 1, b and b^2, where b is the
    size minus that of the mean file. Tensors are not decoded, and they are so much larger than
    files that the derivative of the imposed delays would not do.
    """
    change = cost_model.per_file_byte
    nothing = np.zeros(cost_model.num_exit_paths)
    undecoded = {
        name: tuple(np.maximum(0.0, getattr(cost_model, name) - part).tolist())
        for name, part in cost_model.decoding_s.items()
    }
    constant = build_linear_terms(replace(cost_model, **undecoded)) - build_linear_terms(cost_model)

    # `build_file_terms` counts decoding and sending for each byte. The coefficient of b takes back
    # the decoding.
    only_decoding = change | {"uplink_bytes": nothing, "wan_bytes": nothing}
    linear = -build_file_terms(cost_model, only_decoding)

    square = np.zeros_like(constant)
    square[LINEAR.index("uplink_imposed"), :, COLUMNS.index("arrivals_inverse_rate")] = (
        change["uplink_bytes"] ** 2 / 2
    )
    return np.stack([constant, linear, square])


def _compute_occupied_s(model: CostModel, column: _Columns) -> tuple[FloatArray, FloatArray]:
    """Seconds that a request adds to the backlogs of device and edge, each [V, 1]."""
    device_s = column["device_s"] * model.cores("device").load_factor
    edge_s = column["edge_s"] * model.cores("edge").load_factor
    return device_s, edge_s


def _compute_time_factor(model: CostModel, tier: Tier, row: _Columns) -> FloatArray:
    """The ratio of a tier's compute time to the cost model's.

    It accounts for another machine, and for one thread under backlog.
    """
    return row[f"{tier}_time"] + (model.cores(tier).speedup - 1) * row[f"{tier}_busy"]


def _build_time_terms(
    model: CostModel, column: _Columns, row: _Columns, fixed: float
) -> dict[str, FloatArray]:
    """The late terms, the latency and the sending times, each [V, COLUMNS].

    `fixed` multiplies all times that do not depend on `column`. It is 1 for the terms themselves,
    and 0 for their change per byte.
    """
    # Both are flags of the resources that an exit path uses. Only `uses` includes the factor
    # `fixed`.
    is_used = {name: flags > 0 for name, flags in find_uses(model).items()}
    uses = {name: fixed * flags for name, flags in is_used.items()}
    one = row["one"]
    overheads = model.overheads
    computing = {
        tier: column[f"{tier}_s"] * _compute_time_factor(model, tier, row) for tier in TIERS
    }
    uplink_s = column["uplink_bytes"] * row["uplink_inverse_rate"]
    wan_s = column["wan_bytes"] * row["wan_inverse_rate"]

    # `at_x` is the time at which the request reaches queue x if it waits nowhere.
    at_uplink = computing["device"]
    uplink_delay = uses["uplink"] * (row["uplink_delay_s"] + overheads.uplink_s * one)
    at_edge = at_uplink + uplink_s + uplink_delay
    at_wan = at_edge + computing["edge"]
    wan_delay = uses["wan"] * (row["wan_delay_s"] + overheads.wan_s * one)
    at_cloud = at_wan + wan_s + wan_delay

    uplink_back, wan_back = compute_returns_s(uses, row)
    base = fixed * overheads.base_s * one

    return {
        "device_late": uses["device"] * row["device_backlog_s"],
        "uplink_late": is_used["uplink"] * (fixed * row["uplink_queue"] - at_uplink),
        "edge_late": is_used["edge"] * (fixed * row["edge_left"] - at_edge),
        "wan_late": is_used["wan"] * (fixed * row["wan_queue"] - at_wan),
        "cloud_late": is_used["wan"] * (fixed * row["cloud_left"] - at_cloud),
        "latency_s": base + at_cloud + computing["cloud"] + (uplink_back + wan_back),
        "uplink_s": uplink_s,
        "wan_s": wan_s,
    }


def compute_returns_s(uses: _Columns, row: _Columns | Inputs) -> tuple[FloatArray, FloatArray]:
    """Compute the times of the response's way back on the uplink and on the wan.

    Each is [V, COLUMNS] if `row` has unit rows, and [V, N] if it is `Inputs`.
    """
    return (
        uses["uplink"] * (row["uplink_delay_s"] + row["uplink_response_s"]),
        uses["wan"] * (row["wan_delay_s"] + row["wan_response_s"]),
    )


def find_uses(cost_model: CostModel) -> dict[str, FloatArray]:
    """Map each resource to flags, float64 [V, 1], that are 1 for the exit paths that use it.

    An exit path that uses the wan also uses the cloud's processor.
    """
    p, q = cost_model.exit_path_cuts
    end = cost_model.exit_path_ends
    used = {
        # Encoding alone occupies the device too.
        "device": (p > 0) | (np.array(cost_model.device_s) > 0),
        "uplink": p < end,
        "edge": p < np.minimum(q, end),
        "wan": q < end,
    }
    return {name: flags.astype(np.float64)[:, None] for name, flags in used.items()}
