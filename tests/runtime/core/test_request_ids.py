"""Tests of the ranges of request ids."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import (
    NOBODY,
    NUM_REQUEST_IDS,
    Cancel,
    Submit,
    Work,
    extract_client,
    extract_request_id,
    make_local_id,
)
from drlctl.runtime.training.common.ports import TRANSFER_BASE
from drlctl.runtime.transport.emulated_link import REQUEST_ID_BITS
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.session import make_session_ids
from tests.support.core.machines import decision

ASKS: list[Callable[[int], Submit | Work | Cancel]] = [
    lambda id: Submit(request_id=id, model="tiny", deadline_s=1.0),
    lambda id: Work(request_id=id, decision=decision((0, 3)), stage=0, budget_s=1.0),
    lambda id: Cancel(request_id=id),
]


@pytest.mark.parametrize("ask", ASKS)
def test_ids_of_probes_and_transfers_are_none_of_requests(
    ask: Callable[[int], Submit | Work | Cancel],
) -> None:
    """Ids of probes are negative, and those of training transfers start at 2^50, above all request
    ids.
    """
    assert TRANSFER_BASE == NUM_REQUEST_IDS == 2**50
    for request_id in (0, NUM_REQUEST_IDS - 1):
        from_frames(to_frames(ask(request_id)))
    for request_id in (-1, NUM_REQUEST_IDS):
        with pytest.raises(MalformedMessage, match="request_id"):
            from_frames(to_frames(ask(request_id)))


def test_sessions_have_ids_of_their_own() -> None:
    """Two sessions have different ids, whose low bits count from 0."""
    first, second = (
        [next(ids) for _ in range(100)] for ids in (make_session_ids(), make_session_ids())
    )
    assert not set(first) & set(second)
    for ids in (first, second):
        assert [request_id % (1 << REQUEST_ID_BITS) for request_id in ids] == list(range(100))
        assert 2**48 <= min(ids) <= max(ids) < 2**49


@given(
    client=st.integers(0, 2**12 - 1),
    request_id=st.integers(0, NUM_REQUEST_IDS - 1),
    other=st.integers(1, 2**40),
)
def test_node_ids_tell_clients_and_transfers_apart(
    client: int, request_id: int, other: int
) -> None:
    """A node's internal id contains the client and the original id."""
    own = make_local_id(client, request_id)
    assert (extract_client(own), extract_request_id(own)) == (client, request_id)
    assert own < 2**63
    assert extract_client(-other) == extract_client(NUM_REQUEST_IDS - 1 + other) == NOBODY
