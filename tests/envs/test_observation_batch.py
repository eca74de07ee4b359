"""Tests of observations as arrays."""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.envs.observation_batch import RAW_FIELDS, ROW, RawState
from drlctl.runtime.messages import Trends
from tests.support.envs.observations import to_observation
from tests.support.envs.profiles import make_observation

BUSY = make_observation(
    device__backlog_s=0.01,
    device__num_own=1,
    edge__backlog_s=0.02,
    edge__num_waiting=2,
    edge__num_own=3,
    edge__age_s=0.04,
    cloud__backlog_s=0.05,
    cloud__num_waiting=4,
    cloud__num_own=5,
    cloud__age_s=0.06,
    cloud__reachable=False,
    uplink__rate_bytes_per_s=1e5,
    uplink__delay_s=0.007,
    uplink__outstanding_bytes=800.0,
    uplink__age_s=0.9,
    wan__rate_bytes_per_s=2e6,
    wan__delay_s=0.03,
    wan__outstanding_bytes=900.0,
    wan__age_s=1.1,
    deadline_s=0.25,
    num_in_flight=6,
    arrival_rate_per_s=33.0,
    uplink__overdue_s=0.015,
    neighbours_load=0.8,
    radio_idle_s=2.0,
    response_bytes=1,
    uplink__response_bytes=1.0,
    wan__response_bytes=1.0,
    wan__response_s=0.002,
    trends=Trends(
        num_requests=2,
        gap_s=0.3,
        recent_gap_s=0.1,
        uplink_bytes_per_s=3e5,
        uplink_spread=0.2,
        edge_backlog_s=0.07,
        neighbours_load=0.7,
    ),
)


def test_an_observation_survives_the_way_there_and_back() -> None:
    """An observation survives the conversion to arrays and back."""
    raw = RawState.from_observation(BUSY)
    assert len(raw) == 1
    assert (
        to_observation(raw, 0, request_id=BUSY.request_id, model=BUSY.model, at_s=BUSY.at_s) == BUSY
    )


def test_fields_are_named_like_the_observation() -> None:
    """A row has the name of the observation's field with its value."""
    raw = RawState.from_observation(BUSY)
    owners = {
        "device": BUSY.nodes[0],
        "edge": BUSY.nodes[1],
        "cloud": BUSY.nodes[2],
        "uplink": BUSY.links[0],
        "wan": BUSY.links[1],
    }
    for field in RAW_FIELDS[: ROW["mean_neighbours_load"]]:
        prefix, _, rest = field.partition("_")
        if hasattr(BUSY.outcomes, field):
            expected = getattr(BUSY.outcomes, field)
        else:
            expected = getattr(owners[prefix], rest) if prefix in owners else getattr(BUSY, field)
        assert getattr(raw, field)[0] == expected, field


def test_several_observations_become_columns() -> None:
    """Column i of `from_observations` is observation i."""
    other = msgspec.structs.replace(BUSY, deadline_s=0.5)
    raw = RawState.from_observations([BUSY, other])
    np.testing.assert_array_equal(raw.deadline_s, [0.25, 0.5])
    np.testing.assert_array_equal(raw.matrix[:, 0], RawState.from_observation(BUSY).matrix[:, 0])


def test_rows_are_views_that_can_be_assigned() -> None:
    """Assigning to a field changes the matrix, and `empty()` is an idle, reachable system."""
    raw = RawState.empty(3)
    raw.edge_backlog_s = np.array([1.0, 2.0, 3.0])
    raw.edge_backlog_s[1] = 5.0
    np.testing.assert_array_equal(raw.edge_backlog_s, [1.0, 5.0, 3.0])
    np.testing.assert_array_equal(raw.edge_reachable, 1.0)
    np.testing.assert_array_equal(raw.cloud_reachable, 1.0)
    assert raw.matrix.sum() == 9.0 + 6.0
