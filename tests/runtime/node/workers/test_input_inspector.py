"""Tests of the inspector, which computes digests, sketches, thumbnails and error predictions of
inputs.
"""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.runtime.core.events import Inspect
from drlctl.runtime.inference.cache import Sketcher
from drlctl.runtime.inference.thumbnails import make_thumbnail
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.node.workers.input_inspector import Inspector
from drlctl.runtime.transport.codecs.payload import Payload, pack

IMAGE = np.arange(64, dtype=np.uint8).reshape(1, 1, 8, 8)


@pytest.fixture
def inspector() -> Inspector:
    return Inspector()


def job(image: np.ndarray = IMAGE, *, slowdown: float = 1.0, side: int = 4) -> Inspect:
    sketcher = Sketcher([TensorSpec(shape=image.shape, dtype="uint8")])
    return Inspect(
        request_id=5,
        payload=pack([image]),
        digest=True,
        sketcher=sketcher,
        thumbnail_side=side,
        slowdown=slowdown,
    )


def test_it_gives_what_was_asked_for(inspector: Inspector) -> None:
    """The result has exactly the requested parts."""
    requested = job()
    seen = inspector.inspect(requested)
    assert seen.fingerprint is not None
    assert requested.sketcher is not None
    assert seen.fingerprint.sketch == requested.sketcher.sketch([IMAGE])
    assert seen.thumbnail is not None
    np.testing.assert_array_equal(seen.thumbnail, make_thumbnail(IMAGE, 4))
    assert seen.payload is requested.payload
    nothing = inspector.inspect(
        msgspec.structs.replace(requested, digest=False, sketcher=None, thumbnail_side=0)
    )
    assert "expected one of the formats" in nothing.error, (
        "only a header is read, and pixels have none"
    )


@pytest.mark.parametrize(
    "payload",
    [
        Payload(specs=(TensorSpec(shape=(1, 1, 8, 8), dtype="uint8"),), frames=(b"short",)),
        pack([np.zeros((2, 3), dtype=np.float32)]),
    ],
)
def test_invalid_inputs_give_an_error_message(inspector: Inspector, payload: Payload) -> None:
    """An invalid input gives an error message, not an exception."""
    assert inspector.inspect(msgspec.structs.replace(job(), payload=payload, sketcher=None)).error
