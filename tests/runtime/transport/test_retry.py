"""Tests of the retransmission timer."""

from __future__ import annotations

import pytest

from drlctl.runtime.transport.retry import RetransmissionTimer


def sent_again_at(patience: RetransmissionTimer, until_s: int) -> list[int]:
    """Times of the retransmissions if the timer is checked every second."""
    copies = []
    for at_s in range(until_s):
        if at_s >= patience.due_at_s:
            patience.send_again(at_s)
            copies.append(at_s)
    return copies


def test_the_timeout_doubles() -> None:
    """The time between retransmissions doubles."""
    patience = RetransmissionTimer(2.0)
    patience.send(0.0)
    assert sent_again_at(patience, 20) == [2, 6, 14]


@pytest.mark.parametrize(("dwell_s", "wait_s"), [(0.0, 5.0), (1.0, 4.0), (9.0, 2.0)])
def test_the_timeout_follows_the_transfer_time_since_the_first_copy(
    dwell_s: float, wait_s: float
) -> None:
    timer = RetransmissionTimer(2.0)
    timer.send(10.0)
    timer.send_again(12.0)
    timer.record_response(13.0, dwell_s)
    assert timer.wait_s == wait_s
