"""Conformance tests of all registered compressors."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from drlctl.runtime.errors import InvalidConfig, InvalidTensor, MalformedMessage
from drlctl.runtime.training.compress import COMPRESSORS, find_compressor
from drlctl.runtime.training.compress.interface import CompressedUpdate, load_state, save_state
from drlctl.runtime.transport.codecs.raw import Affine, AsIs, Sparse, TensorHeader

VECTORS = arrays(np.float32, st.integers(0, 700), elements=st.floats(-1e6, 1e6, width=32))
HEADERS = st.builds(
    TensorHeader,
    parameters=st.one_of(
        st.just(AsIs()),
        st.just(Affine(scale=1.0, zero_point=0)),
        st.builds(Sparse, num_kept=st.integers(0, 2**62)),
    ),
    compressed=st.booleans(),
)
by_name = pytest.mark.parametrize("name", COMPRESSORS)


def drawn(size: int, seed: int = 0) -> np.ndarray:
    """A normally distributed vector."""
    return np.random.default_rng(seed).normal(size=size).astype(np.float32)


@pytest.mark.slow
@by_name
@settings(max_examples=15)
@given(vector=VECTORS, seed=st.integers(0, 99))
def test_it_reads_what_it_wrote(name: str, vector: np.ndarray, seed: int) -> None:
    """Decoding gives finite float32 of the same length, from no more bytes than plain float32 plus
    a scale.
    """
    compressor = COMPRESSORS[name]
    compressed, state = compressor.compress(
        vector, compressor.start(vector.size), np.random.default_rng(seed)
    )
    header = msgspec.msgpack.decode(msgspec.msgpack.encode(compressed.header), type=TensorHeader)
    read = compressor.decompress(
        CompressedUpdate(header=header, frames=compressed.frames), vector.size
    )
    assert read.shape == vector.shape
    assert read.dtype == np.float32
    assert np.isfinite(read).all()
    assert sum(map(len, compressed.frames)) <= 4 * vector.size + 8
    assert state.round_number == 1


@by_name
def test_the_same_seed_gives_the_same_frames(name: str) -> None:
    """The generator passed in is the only source of randomness; state and vector are unchanged."""
    compressor, vector = COMPRESSORS[name], drawn(1000)
    state = compressor.start(1000)
    first, _ = compressor.compress(vector, state, np.random.default_rng(3))
    again, _ = compressor.compress(vector, state, np.random.default_rng(3))
    assert [bytes(frame) for frame in first.frames] == [bytes(frame) for frame in again.frames]
    np.testing.assert_array_equal(vector, drawn(1000))
    assert not state.residual.any()


@by_name
def test_a_saved_state_goes_on_as_the_original(name: str) -> None:
    """A restored state gives the same next frames."""
    compressor, state = COMPRESSORS[name], COMPRESSORS[name].start(500)
    for seed in range(3):
        _, state = compressor.compress(drawn(500, seed), state, np.random.default_rng(seed))
    restored = load_state(save_state(state))
    expected, _ = compressor.compress(drawn(500, 9), state, np.random.default_rng(9))
    got, _ = compressor.compress(drawn(500, 9), restored, np.random.default_rng(9))
    assert [bytes(frame) for frame in expected.frames] == [bytes(frame) for frame in got.frames]
    assert restored.round_number == 3


@pytest.mark.slow
@by_name
@settings(max_examples=25)
@given(data=st.data(), size=st.integers(0, 300))
def test_garbage_is_refused_or_read_never_worse(name: str, data: st.DataObject, size: int) -> None:
    """Arbitrary frames and headers raise MalformedMessage or give a finite vector of the right
    length.
    """
    compressor = COMPRESSORS[name]
    honest, _ = compressor.compress(drawn(size), compressor.start(size), np.random.default_rng(0))
    frames = tuple(
        data.draw(st.one_of(st.just(bytes(frame)), st.binary(max_size=len(frame) + 2)))
        for frame in honest.frames
    )
    frames = data.draw(st.sampled_from([frames, frames[:-1], (*frames, b"")]))
    header = data.draw(st.one_of(st.just(honest.header), HEADERS))
    try:
        read = compressor.decompress(CompressedUpdate(header=header, frames=frames), size)
    except MalformedMessage:
        return

    assert read.shape == (size,)
    assert np.isfinite(read).all()


@pytest.mark.slow
@by_name
@pytest.mark.parametrize(
    "bad",
    [
        np.array([1, np.nan], np.float32),
        np.array([1, np.inf], np.float32),
        np.ones(2),
        np.ones((1, 2), np.float32),
    ],
)
def test_only_finite_float32_vectors_are_written(name: str, bad: np.ndarray) -> None:
    with pytest.raises(InvalidTensor):
        COMPRESSORS[name].compress(bad, COMPRESSORS[name].start(2), np.random.default_rng(0))


@by_name
def test_a_state_belongs_to_its_model(name: str) -> None:
    """An update of another length is refused."""
    with pytest.raises(InvalidTensor, match="state is for updates of 3"):
        COMPRESSORS[name].compress(drawn(2), COMPRESSORS[name].start(3), np.random.default_rng(0))


def test_an_unknown_name_lists_those_there_are() -> None:
    """Whoever mistypes is told."""
    with pytest.raises(InvalidConfig, match="there is dgc, dgc"):
        find_compressor("gzip", 1)


def test_the_registry_is_sorted() -> None:
    assert list(COMPRESSORS) == sorted(COMPRESSORS)
