"""Tests of digests of encoded payloads."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis.extra.numpy import array_shapes, arrays

from drlctl.runtime.inference.fingerprint import hash_payload
from drlctl.runtime.messages import Ping
from drlctl.runtime.transport.codecs import CODECS
from drlctl.runtime.transport.codecs.payload import pack, unpack
from drlctl.runtime.transport.frames import seal, unseal

FLOATS = np.linspace(-1, 1, 64, dtype=np.float32).reshape(1, 1, 8, 8)


@given(
    arrays(np.uint8, array_shapes(max_dims=3, max_side=4)),
    arrays(np.uint8, array_shapes(max_dims=3, max_side=4)),
)
def test_inputs_share_a_digest_exactly_if_they_are_equal(
    left: np.ndarray, right: np.ndarray
) -> None:
    """Payloads have the same digest if and only if their inputs are equal."""
    equal = left.shape == right.shape and bool((left == right).all())
    assert (hash_payload(pack([left])) == hash_payload(pack([right]))) is equal


def test_dtype_order_and_division_matter() -> None:
    """The digest depends on dtypes, order and division of the tensors."""
    zeros = np.zeros(4, dtype=np.uint8)
    types = [[zeros], [zeros.view(np.int8)], [zeros.view(np.float32)]]
    divisions = [
        [zeros[:2], zeros[2:]],
        [zeros[:1], zeros[1:]],
        [zeros, zeros[:0]],
        [zeros[:0], zeros],
    ]
    assert len({hash_payload(pack(tensors)) for tensors in types + divisions}) == len(
        types + divisions
    )


@pytest.mark.parametrize("codec", sorted(CODECS))
def test_equal_digests_decode_to_equal_tensors(codec: str) -> None:
    """The same tensors have the same digest after each encoding and transfer."""
    sent = [
        unseal(seal(Ping(sequence=index), pack([FLOATS.copy()], codec)))[1] for index in range(2)
    ]
    assert hash_payload(sent[0]) == hash_payload(sent[1])
    np.testing.assert_array_equal(unpack(sent[0]).tensors[0], unpack(sent[1]).tensors[0])
    assert hash_payload(sent[0]) != hash_payload(pack([2 * FLOATS], codec))


def test_two_inputs_that_differ_in_a_header_only_are_two() -> None:
    """Payloads with equal frames but other codec parameters have different digests."""
    one, double = pack([FLOATS], "int8"), pack([2 * FLOATS], "int8")
    assert one.frames == double.frames
    assert hash_payload(one) != hash_payload(double)


def test_codecs_do_not_share_digests() -> None:
    """The same tensors in two lossless codecs have different digests."""
    assert hash_payload(pack([FLOATS], "identity")) != hash_payload(pack([FLOATS], "identity+zstd"))
