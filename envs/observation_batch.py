"""A batch of N observations as one array, in which each observation is a column.

An `Observation` is what a device knows when it decides one request: the backlogs of device, edge
and cloud, the state of the uplink (device to edge) and the wan (edge to cloud), and the request's
deadline. Its fields are explained in runtime/messages/telemetry.py. `RawState` holds these numbers
unscaled, so that the predictor and the feature encoder can compute on a whole batch at once.
`_list_values` shows the source of each row. Numbers that only some observations have are in
separate arrays, which may be None.
"""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
import numpy.typing as npt
from msgspec.structs import astuple

from drlctl.runtime.core.reports.trends import advance_trends
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import JobView, Observation, Trends
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.transport.codecs.compact import COMPACT
from drlctl.runtime.transport.codecs.video import VIDEO_CODECS

JOB_ROWS = (
    "num_rounds",
    "tau",
    "num_steps",
    "since_s",
    "last_round_s",
    "loss",
    "loss_drop",
    "drift",
    "outstanding_bytes",
    "tau_due",
    "overhead_steps",
)
"""Row order of `RawState.job`, float64 [11, N]: the numbers of JobView."""

JOB_ROW = {name: index for index, name in enumerate(JOB_ROWS)}
"""Field name -> row."""


def make_job_column(view: JobView) -> npt.NDArray[np.floating[Any]]:
    """The fields of a JobView as a column [11, 1], in the order of JOB_ROWS."""
    return np.array([[float(getattr(view, name))] for name in JOB_ROWS])


FloatArray = npt.NDArray[np.floating[Any]]

OTHERS_JOBS = slice(3)
"""The rows of `RawState.contention` with other devices' jobs on edge, wan and cloud."""
NUM_OTHERS = 3
"""The row of `RawState.contention` with the number of other devices."""
NUM_REQUESTS = 4
"""The row of `RawState.contention` with the number of this device's requests so far."""
USUAL_MACHINES = (1.0, 1.0, 0.0, 0.0)
"""A column of `RawState.machines` for the machines of the cost model."""
MAX_SCALE = 1e4
"""Limit of `RawState.input_scale` and of its inverse, which keeps products finite in float32."""
VIDEO_ROW = {
    offer: row for row, offer in enumerate(itertools.product(("edge", "cloud"), VIDEO_CODECS))
}
"""A server's tier and a video codec -> their row in `RawState.offers`."""
OFFER_ROW = VIDEO_ROW | {("edge", COMPACT): len(VIDEO_ROW), ("cloud", COMPACT): len(VIDEO_ROW) + 1}
"""The same for all offered codecs."""


class _RawField:
    """A row of the matrix as an attribute.

    Reading it returns a view [N], and assigning to it writes into the matrix.
    """

    def __set_name__(self, owner: type[RawState], name: str) -> None:
        self._name = name

    def __get__(self, raw: RawState, owner: type[RawState]) -> FloatArray:
        return raw.matrix[ROW[self._name]]

    def __set__(self, raw: RawState, values: npt.ArrayLike) -> None:
        raw.matrix[ROW[self._name]] = values


class RawState:
    """N observations as a float64 matrix [fields, N], with an attribute for each row in RAW_FIELDS.

    `*_reachable` are 1.0 or 0.0. Counts, seconds and bytes are those of `Observation`, without
    clipping. The other attributes are separate float64 arrays, or None.

    Attributes:
        job: [11, N] with the rows JOB_ROWS. None without a training job.
        file_bytes: [N] the sizes of image files. None if inputs are tensors.
        max_similarity: [N] the limit `Observation.max_similarity`. None if there is no limit.
        tensor_bytes: [N] the sizes of images that came as tensors and not as files. None if all are
            0.
        contention: [5, N] with the rows OTHERS_JOBS, NUM_OTHERS and NUM_REQUESTS. None if the
            device is alone.
        machines: [4, N] the time factors of edge and device, and then their cores, as in NodeView.
            The edge's cores include its gain from batches. None for the usual machines.
        prices: [3, N] the prices that goals add to a miss, a byte and a joule, in multiples of a
            miss. None without goals.
        input_scale: [N] the sizes of the inputs relative to the typical one. None if all are 1.
        max_loss: [N] the values of `Observation.max_loss`. None if all accept a degraded response.
        pressure: [N] the values of `Observation.pressure`. None if all are 0.
        offers: [3, OFFER_ROW, N] the bytes, `coding_s` and `worker_s` of `Observation.offers`, and
            0 for a codec that is not offered. None if none is.
        frame_gap_s: [N] the values of `Observation.frame_gap_s`. None if all are 0.
        reserve: [2, N] the values of `Observation.reserve_s` and `spare_s`. None if no request is
            insured.
        is_late: [N] 1 for the requests that can no longer meet their SLO. None if all can.
    """

    __slots__ = (
        "contention",
        "file_bytes",
        "frame_gap_s",
        "input_scale",
        "is_late",
        "job",
        "machines",
        "matrix",
        "max_loss",
        "max_similarity",
        "offers",
        "pressure",
        "prices",
        "reserve",
        "tensor_bytes",
    )

    # The rows in their order. Those that envs/cost/latency.py uses together are adjacent.
    device_backlog_s = _RawField()
    arrival_rate_per_s = _RawField()
    uplink_response_s = _RawField()
    wan_response_s = _RawField()
    uplink_delay_s = _RawField()
    wan_delay_s = _RawField()
    cloud_backlog_s = _RawField()
    edge_backlog_s = _RawField()
    cloud_age_s = _RawField()
    edge_age_s = _RawField()
    wan_outstanding_bytes = _RawField()
    uplink_outstanding_bytes = _RawField()
    uplink_rate_bytes_per_s = _RawField()
    wan_rate_bytes_per_s = _RawField()
    edge_reachable = _RawField()
    cloud_reachable = _RawField()
    deadline_s = _RawField()
    uplink_age_s = _RawField()
    wan_age_s = _RawField()
    num_in_flight = _RawField()
    device_num_own = _RawField()
    edge_num_own = _RawField()
    cloud_num_own = _RawField()
    edge_num_waiting = _RawField()
    cloud_num_waiting = _RawField()
    uplink_overdue_s = _RawField()
    waited_s = _RawField()
    radio_idle_s = _RawField()
    grace_s = _RawField()
    miss_share = _RawField()
    device_excess = _RawField()
    device_noise = _RawField()
    offload_excess_s = _RawField()
    offload_noise_s = _RawField()
    neighbours_load = _RawField()
    mean_neighbours_load = _RawField()
    mean_edge_backlog_s = _RawField()
    uplink_spread = _RawField()
    mean_uplink_rate_bytes_per_s = _RawField()
    mean_gap_s = _RawField()
    recent_gap_s = _RawField()

    def __init__(
        self,
        matrix: FloatArray,
        *,
        job: FloatArray | None = None,
        file_bytes: FloatArray | None = None,
        max_similarity: FloatArray | None = None,
        tensor_bytes: FloatArray | None = None,
        contention: FloatArray | None = None,
        machines: FloatArray | None = None,
        prices: FloatArray | None = None,
        input_scale: FloatArray | None = None,
        max_loss: FloatArray | None = None,
        pressure: FloatArray | None = None,
        offers: FloatArray | None = None,
        frame_gap_s: FloatArray | None = None,
        reserve: FloatArray | None = None,
        is_late: FloatArray | None = None,
    ) -> None:
        """Use a matrix [fields, N] with the rows RAW_FIELDS, without a copy."""
        self.matrix = matrix
        self.job = job
        self.file_bytes = file_bytes
        self.max_similarity = max_similarity
        self.tensor_bytes = tensor_bytes
        self.contention = contention
        self.machines = machines
        self.prices = prices
        self.max_loss = max_loss
        self.pressure = pressure
        self.offers = offers
        self.frame_gap_s = frame_gap_s
        self.reserve = reserve
        self.is_late = is_late
        self.input_scale = None if input_scale is None else _clip_scale(input_scale)

    @classmethod
    def empty(cls, num: int) -> RawState:
        """N states with zeros and reachable servers, to be filled in place."""
        raw = cls(np.zeros((len(RAW_FIELDS), num)))
        raw.edge_reachable = raw.cloud_reachable = 1.0
        return raw

    @classmethod
    def from_observation(cls, observation: Observation) -> RawState:
        """Convert one observation, with N = 1."""
        values, contention, machines = _list_values(observation)
        raw = cls(np.array(values, dtype=np.float64).reshape(-1, 1))
        raw._set_input_size(observation)
        raw._set_urgency(observation)

        if observation.job is not None:
            raw.job = make_job_column(observation.job)
        if observation.max_similarity < 1:
            raw.max_similarity = np.array([observation.max_similarity])
        if any(contention[:NUM_REQUESTS]):  # own requests are no sign of other devices
            raw.contention = np.array(contention).reshape(-1, 1)
        if machines != USUAL_MACHINES:
            raw.machines = np.array(machines).reshape(-1, 1)
        if any(observation.prices):
            raw.prices = np.array(observation.prices).reshape(-1, 1)
        if observation.max_loss < LossLevel.DEGRADED:
            raw.max_loss = np.array([observation.max_loss], float)
        if observation.pressure:
            raw.pressure = np.array([observation.pressure])
        if observation.offers:
            raw.offers = _tabulate_offers([observation])
        if observation.frame_gap_s:
            raw.frame_gap_s = np.array([observation.frame_gap_s])
        return raw

    def _set_urgency(self, observation: Observation) -> None:
        """Set the arrays that tell whether one request is insured, or late."""
        if observation.reserve_s:
            self.reserve = np.array([[observation.reserve_s], [observation.spare_s]])
        if observation.is_late:
            self.is_late = np.ones(1)

    def _set_input_size(self, observation: Observation) -> None:
        """Set the arrays that describe the size of one observation's input."""
        if observation.file_bytes:
            self.file_bytes = np.array([observation.file_bytes], dtype=np.float64)
        if observation.tensor_bytes:
            self.tensor_bytes = np.array([observation.tensor_bytes], dtype=np.float64)
        if observation.input_scale != 1:
            self.input_scale = _clip_scale(np.array([observation.input_scale]))

    @classmethod
    def from_observations(cls, observations: list[Observation]) -> RawState:
        """Convert several observations, in their order.

        Raises InvalidInput if some of them lack the training job that others have.
        """
        jobs = [
            make_job_column(observation.job)
            for observation in observations
            if observation.job is not None
        ]
        if len(jobs) not in (0, len(observations)):
            raise InvalidInput(
                f"all observations or none must have a training job, got {len(jobs)} of"
                f" {len(observations)}"
            )

        values, others, machines = zip(*map(_list_values, observations), strict=True)
        matrix = np.array(values, dtype=np.float64).T.copy()
        sizes = np.array([observation.file_bytes for observation in observations], dtype=np.float64)
        tensor_bytes = np.array(
            [observation.tensor_bytes for observation in observations], dtype=np.float64
        )

        # File sizes count only if every observation has a size, as a file or as tensors.
        file_bytes = sizes if sizes.any() and (sizes + tensor_bytes).all() else None

        limits = np.array([observation.max_similarity for observation in observations])
        contention = np.array(others).T
        scales = np.array([observation.input_scale for observation in observations])
        max_loss = np.array([observation.max_loss for observation in observations], float)
        prices = np.array([observation.prices for observation in observations]).T
        pressure = np.array([observation.pressure for observation in observations])
        frame_gap_s = np.array([observation.frame_gap_s for observation in observations])
        reserve = np.array([(each.reserve_s, each.spare_s) for each in observations]).T
        is_late = np.array([observation.is_late for observation in observations], float)
        return cls(
            matrix,
            job=np.concatenate(jobs, axis=1) if jobs else None,
            file_bytes=file_bytes,
            max_similarity=limits if (limits < 1).any() else None,
            tensor_bytes=tensor_bytes if tensor_bytes.any() else None,
            contention=contention if contention[:NUM_REQUESTS].any() else None,
            machines=np.array(machines).T if set(machines) - {USUAL_MACHINES} else None,
            prices=prices if prices.any() else None,
            input_scale=scales if (scales != 1).any() else None,
            max_loss=max_loss if (max_loss < LossLevel.DEGRADED).any() else None,
            pressure=pressure if pressure.any() else None,
            offers=_tabulate_offers(observations),
            frame_gap_s=frame_gap_s if frame_gap_s.any() else None,
            reserve=reserve if reserve.any() else None,
            is_late=is_late if is_late.any() else None,
        )

    def part(self, columns: slice | np.ndarray) -> RawState:
        """Select some of the observations.

        A slice gives a view of them, and an array of indices gives copies.
        """
        arrays = {name: getattr(self, name) for name in self.__slots__}
        return RawState(
            **{name: array[..., columns] for name, array in arrays.items() if array is not None}
        )

    @property
    def input_bytes(self) -> FloatArray | None:
        """The size of each image, as a file or as tensors, [N]. It is None if it is unknown."""
        if self.tensor_bytes is None:
            return self.file_bytes
        if self.file_bytes is None:
            return self.tensor_bytes
        return self.file_bytes + self.tensor_bytes

    def __len__(self) -> int:
        return int(self.matrix.shape[1])


RAW_FIELDS = tuple(name for name, value in vars(RawState).items() if isinstance(value, _RawField))
"""Row order of `RawState.matrix`."""
ROW = {name: index for index, name in enumerate(RAW_FIELDS)}
"""Field name -> row."""


def _clip_scale(input_scale: FloatArray) -> FloatArray:
    return input_scale.clip(1 / MAX_SCALE, MAX_SCALE)


def _tabulate_offers(observations: list[Observation]) -> FloatArray | None:
    """The array `RawState.offers`."""
    if not any(observation.offers for observation in observations):
        return None
    offers = np.zeros((3, len(OFFER_ROW), len(observations)))
    for column, observation in enumerate(observations):
        for offer in observation.offers:
            if (row := OFFER_ROW.get((offer.tier, offer.codec))) is not None:
                offers[:, row, column] = offer.num_bytes, offer.coding_s, offer.worker_s
    return offers


def _list_values(observation: Observation) -> tuple[tuple[float, ...], ...]:
    """List the observation's columns of a RawState's `matrix`, `contention` and `machines`."""
    device, edge, cloud = observation.nodes
    uplink, wan = observation.links
    trends = observation.trends
    if not trends.num_requests:  # there are no means yet, so start them from this observation
        trends = advance_trends(
            trends,
            observation.deadline_s,
            uplink.rate_bytes_per_s,
            edge.backlog_s,
            observation.neighbours_load,
        )

    values = (
        device.backlog_s,
        observation.arrival_rate_per_s,
        uplink.expect_response_s(observation.response_bytes) if uplink.response_s else 0.0,
        wan.expect_response_s(observation.response_bytes) if wan.response_s else 0.0,
        uplink.delay_s,
        wan.delay_s,
        cloud.backlog_s,
        edge.backlog_s,
        cloud.age_s,
        edge.age_s,
        wan.outstanding_bytes,
        uplink.outstanding_bytes,
        uplink.rate_bytes_per_s,
        wan.rate_bytes_per_s,
        edge.reachable,
        cloud.reachable,
        observation.deadline_s,
        uplink.age_s,
        wan.age_s,
        observation.num_in_flight,
        device.num_own,
        edge.num_own,
        cloud.num_own,
        edge.num_waiting,
        cloud.num_waiting,
        uplink.overdue_s,
        observation.waited_s,
        observation.radio_idle_s,
        observation.grace_s,
        *astuple(observation.outcomes),
        observation.neighbours_load,
        *list_trend_rows(trends),
    )
    contention = (
        *observation.contention,
        float(observation.num_other_devices),
        float(observation.trends.num_requests),
    )
    machines = edge.time_factor, device.time_factor, edge.cores * edge.batch_gain, device.cores
    return values, contention, machines


def list_trend_rows(trends: Trends) -> tuple[float, ...]:
    """The fields of `Observation.trends` that are the last rows of RAW_FIELDS, in that order."""
    return (
        trends.neighbours_load,
        trends.edge_backlog_s,
        trends.uplink_spread,
        trends.uplink_bytes_per_s,
        trends.gap_s,
        trends.recent_gap_s,
    )
