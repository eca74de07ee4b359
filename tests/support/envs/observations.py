"""Conversions from columns of observation arrays to typed observations."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from drlctl.envs.observation_batch import JOB_ROWS, RAW_FIELDS, RawState
from drlctl.runtime.messages import JobView, LinkView, NodeView, Observation, Trends
from drlctl.runtime.messages.telemetry import RecentOutcomes

_COUNTS = ("num_rounds", "tau", "num_steps")


def job_view(job: npt.NDArray[np.floating[Any]], index: int) -> JobView:
    """The column `index` as a JobView; the inverse of `make_job_column`."""
    values: dict[str, Any] = dict(zip(JOB_ROWS, job[:, index].tolist(), strict=True))
    counts = {name: int(values[name]) for name in _COUNTS}
    return JobView(**{**values, **counts, "tau_due": values["tau_due"] > 0})


def to_observation(
    raw: RawState,
    index: int,
    *,
    request_id: int,
    model: str,
    at_s: float,
    device_num_waiting: int = 0,
) -> Observation:
    """The column `index` as an Observation; the inverse of `RawState.from_observation`."""
    value = dict(zip(RAW_FIELDS, raw.matrix[:, index].tolist(), strict=True))
    return Observation(
        request_id=request_id,
        model=model,
        at_s=at_s,
        deadline_s=value["deadline_s"],
        num_in_flight=int(value["num_in_flight"]),
        arrival_rate_per_s=value["arrival_rate_per_s"],
        nodes=(
            NodeView(
                backlog_s=value["device_backlog_s"],
                num_waiting=device_num_waiting,
                num_own=int(value["device_num_own"]),
                age_s=0.0,
            ),
            _node(value, "edge"),
            _node(value, "cloud"),
        ),
        links=(_link(value, "uplink"), _link(value, "wan")),
        neighbours_load=value["neighbours_load"],
        radio_idle_s=value["radio_idle_s"],
        waited_s=value["waited_s"],
        response_bytes=1,
        trends=Trends(
            num_requests=request_id + 1,
            gap_s=value["mean_gap_s"],
            recent_gap_s=value["recent_gap_s"],
            uplink_bytes_per_s=value["mean_uplink_rate_bytes_per_s"],
            uplink_spread=value["uplink_spread"],
            edge_backlog_s=value["mean_edge_backlog_s"],
            neighbours_load=value["mean_neighbours_load"],
        ),
        grace_s=value["grace_s"],
        outcomes=RecentOutcomes(*(value[name] for name in RecentOutcomes.__struct_fields__)),
        job=job_view(raw.job, index) if raw.job is not None else None,
    )


def _node(value: dict[str, float], tier: str) -> NodeView:
    return NodeView(
        backlog_s=value[f"{tier}_backlog_s"],
        num_waiting=int(value[f"{tier}_num_waiting"]),
        num_own=int(value[f"{tier}_num_own"]),
        age_s=value[f"{tier}_age_s"],
        reachable=value[f"{tier}_reachable"] > 0,
    )


def _link(value: dict[str, float], link: str) -> LinkView:
    return LinkView(
        rate_bytes_per_s=value[f"{link}_rate_bytes_per_s"],
        delay_s=value[f"{link}_delay_s"],
        outstanding_bytes=value[f"{link}_outstanding_bytes"],
        age_s=value[f"{link}_age_s"],
        overdue_s=value.get(f"{link}_overdue_s", 0.0),
        response_bytes=float(value[f"{link}_response_s"] > 0),
        response_s=value[f"{link}_response_s"],
    )
