"""Validation of updates and their headers."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.runtime.messages import UpdateHeader
from drlctl.runtime.training.aggregation.update import cap_claimed_examples, find_defect


def test_defects_are_told_apart() -> None:
    """Shape is checked first, then dtype, then values."""
    assert find_defect(np.zeros((2, 1), np.float32), 2) == "wrong_shape"
    assert find_defect(np.zeros(2), 2) == "wrong_dtype"
    assert find_defect(np.array([1.0, np.inf], np.float32), 2) == "not_finite"
    assert find_defect(np.zeros(2, np.float32), 2) is None


def test_headers_survive_the_wire_and_refuse_nonsense() -> None:
    """Encoding as MessagePack is lossless; a client without examples is refused."""
    header = UpdateHeader(
        client="c", round=3, num_examples=10, num_local_steps=5, metrics={"loss": 0.5}
    )
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(header), type=UpdateHeader) == header
    for bad in ({"num_examples": 0}, {"round": -1}, {"client": ""}, {"num_local_steps": -1}):
        with pytest.raises(msgspec.ValidationError):
            msgspec.convert({"client": "c", "round": 0, "num_examples": 1} | bad, UpdateHeader)


@pytest.mark.parametrize(
    ("claims", "credible"),
    [
        ((100,), (100,)),
        ((100, 2**40), (100, 300)),
        ((100, 110, 90, 100, 2**40), (100, 110, 90, 100, 300)),
        ((100, 2**40, 2**41, 100, 100), (100, 300, 300, 100, 100)),
        ((100, 250, 50, 120), (100, 250, 50, 120)),
    ],
)
def test_the_weight_of_a_client_is_limited(
    claims: tuple[int, ...], credible: tuple[int, ...]
) -> None:
    """Whatever number of examples it claims. The weights of others do not change."""
    assert tuple(cap_claimed_examples(dict(enumerate(map(int, claims))), 3).values()) == credible  # type: ignore[arg-type]


def test_without_a_limit_every_claim_counts() -> None:
    assert cap_claimed_examples({"a": 1, "b": 1000}, 0) == {"a": 1, "b": 1000}
