"""Large tensors in parts."""

from __future__ import annotations

from collections import deque

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.core.events import Received, Send
from drlctl.runtime.messages import PartTaken, TensorPart, TensorSpec, Weights
from drlctl.runtime.training.common.parts import (
    LARGE_PART_BYTES,
    MAX_WEIGHTS_BYTES,
    PART_BYTES,
    STALLED_S,
    WINDOW_PARTS,
    Parts,
    pack_weights,
)
from drlctl.runtime.transport.codecs.payload import unpack
from drlctl.runtime.transport.frames import unseal

LARGE = [
    np.arange(700_001, dtype=np.float32),
    np.zeros(0, np.float32),
    np.arange(7, dtype=np.uint8),
]


def weights(tensors: list[np.ndarray], transfer: int = 1) -> Send:
    return Send(
        target="up", message=Weights(request_id=transfer, job="j"), payload=pack_weights(tensors)
    )


def arrived(send: Send) -> Received:
    """As the other side reads it, with the checks of a socket."""
    message, payload = unseal(send.frames)
    return Received(
        source="down" if send.target == "up" else "up",
        message=message,
        payload=payload,
        num_bytes=1,
        at_s=0.0,
    )


def carry(sender: Parts, receiver: Parts, sends: list[Send]) -> list[Received]:
    """The whole messages that arrive.

    Those without tensors overtake the others, as on an emulated link.
    """
    way = deque(sends)
    whole = []
    while way:
        assert len(way) <= 2 * WINDOW_PARTS + 1
        send = next((one for one in way if not one.payload.frames), way[0])
        way.remove(send)
        event = arrived(send)
        if isinstance(event.message, TensorPart | PartTaken):
            way += (receiver if isinstance(event.message, TensorPart) else sender).on_part(
                event, event.message
            )
        else:
            whole.append(receiver.complete(event))
    return whole


def test_100_megabytes_arrive_and_so_does_the_message_behind_them() -> None:
    sender, receiver = Parts("j"), Parts("j")
    first = [np.arange(25_600_000, dtype=np.uint32)]
    sends = [*sender.send(weights(first), 0.0), *sender.send(weights(LARGE, 2), 0.0)]
    assert sum(send.num_bytes for send in sends) < (WINDOW_PARTS + 1) * PART_BYTES
    for event, tensors in zip(carry(sender, receiver, sends), (first, LARGE), strict=True):
        assert all(
            np.array_equal(got, sent)
            for got, sent in zip(unpack(event.payload).tensors, tensors, strict=True)
        )

    assert not sender.is_busy
    assert not receiver.is_busy


@pytest.mark.parametrize(
    ("mbit", "is_receiver_new", "largest_bytes"),
    [(1000, True, LARGE_PART_BYTES), (1000, False, PART_BYTES), (300, True, PART_BYTES)],
)
def test_parts_grow_only_on_a_fast_link_to_a_receiver_that_takes_them(
    mbit: int, *, is_receiver_new: bool, largest_bytes: int
) -> None:
    sender, receiver = Parts("j"), Parts("j")
    tensors = [np.arange(3_000_001, dtype=np.uint32), *LARGE]
    way = deque(sender.send(weights(tensors), 0.0))
    at_s, sizes = 0.0, []
    while isinstance((event := arrived(way.popleft())).message, TensorPart):
        sizes.append(len(event.payload.frames[0]))
        at_s += 8e-6 * sizes[-1] / mbit
        (reply,) = receiver.on_part(event, event.message)
        assert isinstance(reply.message, PartTaken)
        taken = replace(reply.message, takes_large_parts=is_receiver_new)
        way += sender.on_part(replace(arrived(reply), at_s=at_s), taken)
        assert 8e-6 * sum(send.num_bytes for send in way) / mbit < 0.04

    assert max(sizes) == largest_bytes
    for got, sent in zip(unpack(receiver.complete(event).payload).tensors, tensors, strict=True):
        np.testing.assert_array_equal(got, sent)


def test_a_small_message_stays_whole() -> None:
    small = weights([np.zeros(9, np.float32)])
    assert Parts("j").send(small, 0.0) == [small]


def test_a_transfer_with_a_lost_part_delivers_nothing_and_gives_way_to_the_next() -> None:
    sender, receiver = Parts("j"), Parts("j")
    sends = sender.send(weights(LARGE), 0.0)
    assert not sender.send(weights(LARGE, 2), 0.0)
    assert not carry(sender, receiver, [sends[0], *sends[2:]])
    assert not receiver.complete(arrived(weights([]))).payload.frames
    assert not sender.drop_stalled(STALLED_S - 1)
    (event,) = carry(sender, receiver, sender.drop_stalled(STALLED_S))
    np.testing.assert_array_equal(unpack(event.payload).tensors[0], LARGE[0])


def test_parts_of_other_sizes_than_announced_are_dropped() -> None:
    first = Parts("j").send(weights(LARGE), 0.0)[0]
    huge = TensorPart(
        job="j",
        transfer=1,
        number=0,
        tensors=(TensorSpec(shape=(MAX_WEIGHTS_BYTES,), dtype="float32"),),
    )
    impossible = replace(huge, tensors=(TensorSpec(shape=(0, 1 << 62), dtype="float32"),))
    for send in (
        replace(first, message=huge),
        replace(first, message=impossible),
        replace(first, payload=pack_weights(LARGE[2:])),
    ):
        event = arrived(send)
        assert isinstance(event.message, TensorPart)
        assert not Parts("j").on_part(event, event.message)
