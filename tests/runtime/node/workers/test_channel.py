"""Tests of the socket between a node and its worker process."""

from __future__ import annotations

import asyncio
import socket

import numpy as np
import pytest

from drlctl.runtime.node.workers.channel import Channel


def test_a_peer_that_does_not_read_stalls_no_event_loop() -> None:
    ours, theirs = (Channel(end, np.ndarray) for end in socket.socketpair())
    ours.socket.settimeout(0.0)  # non-blocking
    arrays = [np.arange(1_000_000), np.eye(2, dtype=np.float32)]

    async def exchange() -> None:
        for array in arrays:
            ours.send(array)
        for array in arrays:
            np.testing.assert_array_equal(
                await asyncio.to_thread(theirs.receive), array, strict=True
            )

    asyncio.run(exchange())
    theirs.socket.send(b"\0\0\0")
    with pytest.raises(BlockingIOError):
        ours.receive()
    theirs.socket.send(b"\xff" * 5)  # a corrupt length must not be allocated
    with pytest.raises(BlockingIOError):
        ours.receive()
    theirs.socket.close()
    with pytest.raises(ConnectionError):
        ours.receive()
