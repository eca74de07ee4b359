"""Tests of the inspector, which computes digests, sketches, thumbnails and error predictions of inputs."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import msgspec
import numpy as np
import pytest

from drlctl.runtime.inference.cache import Sketcher
from drlctl.runtime.inference.thumbnails import make_thumbnail
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.node.workers.input_inspector import LOOP_BYTES, Inspector
from drlctl.runtime.protocol.events import Inspect
from drlctl.runtime.transport.codecs.payload import Payload, pack

PICTURE = np.arange(64, dtype=np.uint8).reshape(1, 1, 8, 8)


@pytest.fixture
def woken() -> threading.Event:
    return threading.Event()


@pytest.fixture
def inspector(woken: threading.Event) -> Iterator[Inspector]:
    inspector = Inspector(woken.set)
    yield inspector
    inspector.close()
    inspector.close()


def job(picture: np.ndarray = PICTURE, *, slowdown: float = 1.0, side: int = 4) -> Inspect:
    sketcher = Sketcher([TensorSpec(shape=picture.shape, dtype="uint8")])
    return Inspect(request_id=5, payload=pack([picture]), digest=True, sketcher=sketcher, thumbnail_side=side, slowdown=slowdown)


def test_it_gives_what_was_asked_for(inspector: Inspector) -> None:
    """The result has exactly the requested parts."""
    requested = job()
    seen = inspector.inspect(requested)
    assert seen.fingerprint is not None
    assert requested.sketcher is not None
    assert seen.fingerprint.sketch == requested.sketcher.sketch([PICTURE])
    assert seen.thumbnail is not None
    np.testing.assert_array_equal(seen.thumbnail, make_thumbnail(PICTURE, 4))
    assert seen.payload is requested.payload
    nothing = inspector.inspect(msgspec.structs.replace(requested, digest=False, sketcher=None, thumbnail_side=0))
    assert (nothing.fingerprint, nothing.thumbnail, nothing.error) == (None, None, "")


def test_only_small_inputs_are_inspected_in_the_loop(inspector: Inspector) -> None:
    """Only small inputs on real tiers are inspected in the event loop."""
    side = int(LOOP_BYTES**0.5)
    assert inspector.is_quick(job(np.zeros((1, 1, side, side), dtype=np.uint8)))
    assert not inspector.is_quick(job(np.zeros((1, 1, side, side + 1), dtype=np.uint8)))
    assert not inspector.is_quick(job(slowdown=2.0))


def test_the_thread_gives_the_same_and_wakes_the_loop(inspector: Inspector, woken: threading.Event) -> None:
    """The thread gives the same results in order, and wakes the loop for each."""
    jobs = [msgspec.structs.replace(job(slowdown=slowdown), request_id=index) for index, slowdown in enumerate((1.0, 3.0))]
    for one in jobs:
        inspector.submit(one)
    while len(inspector.done) < 2:
        assert woken.wait(10.0)
        woken.clear()
    assert [seen.request_id for seen in inspector.done] == [0, 1]
    assert {seen.fingerprint for seen in inspector.done} == {inspector.inspect(jobs[0]).fingerprint}


@pytest.mark.parametrize(
    "payload",
    [Payload(specs=(TensorSpec(shape=(1, 1, 8, 8), dtype="uint8"),), frames=(b"short",)), pack([np.zeros((2, 3), dtype=np.float32)])],
)
def test_invalid_inputs_give_an_error_message(inspector: Inspector, payload: Payload) -> None:
    """An invalid input gives an error message, not an exception."""
    assert inspector.inspect(msgspec.structs.replace(job(), payload=payload, sketcher=None)).error
