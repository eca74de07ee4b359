"""Tests of a node's connection to an upstream node that sends nothing, in virtual time."""

from __future__ import annotations

from contextlib import closing

import pytest

from drlctl.runtime.core.events import Send
from drlctl.runtime.core.permissions import Permissions
from drlctl.runtime.messages import Cancel, Join, Message, OfferQuery, Ping
from drlctl.runtime.node.sockets import NodeSockets
from drlctl.runtime.transport.sockets import Context
from tests.support.live.waiting import wait_until


@pytest.mark.parametrize(
    ("message", "is_replaced"),
    [
        (Join(job="job", client="device", num_examples=1, is_busy=True), False),
        (Cancel(request_id=1), False),
        (Ping(sequence=1), True),
        (OfferQuery(request_id=1), True),
    ],
)
def test_only_a_missing_reply_ends_a_connection(
    monkeypatch: pytest.MonkeyPatch, message: Message, *, is_replaced: bool
) -> None:
    """In a long round, an idle device sends a Join every second, and a Ping once a minute."""
    aborted: list[int] = []
    monkeypatch.setattr("drlctl.runtime.transport.sockets.abort", aborted.append)
    with (
        Context() as context,
        closing(context.open_router()) as edge,
        closing(
            NodeSockets(context, "tcp://127.0.0.1:*", Permissions("device", None), 2.0)
        ) as device,
    ):
        address = edge.address.encode()
        device.add("up", address)
        wait_until(lambda: any(map(device.read, device.poller.wait(0.0))), "the connection")

        for at_s in range(59):
            assert device.send(Send(target="up", peer=address, message=message))
            device.report_moving(at_s)
    assert bool(aborted) == is_replaced
