"""Tests of the codec `compact`."""

from __future__ import annotations

import io

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import Cancel, TensorSpec
from drlctl.runtime.transport.codecs.compact import COMPACT, Compact
from drlctl.runtime.transport.codecs.payload import pack, unpack
from drlctl.runtime.transport.codecs.raw import Differences, TensorHeader, make_tensor_spec
from drlctl.runtime.transport.frames import count_frame_bytes, seal, unseal
from tests.support.models.photos import make_photo, make_samples, normalise

PHOTO = make_photo(224, 160)
PIXELS = np.asarray(PHOTO).transpose(2, 0, 1)[None]
SAMPLES = make_samples(100_000)
SOUND = SAMPLES[None] / np.float32(32768)
ODD_BITS = np.uint32([0, 1, 0x80000000, 0x7F800000, 0xFF800000, 0x7FC00001, 0xFFFFFFFF])
"""Both zeros, a subnormal, both infinities, and two kinds of NaN."""


def count_png_bytes() -> int:
    PHOTO.save(file := io.BytesIO(), "PNG")
    return file.tell()


def send(tensor: np.ndarray) -> int:
    """Check that a tensor arrives with the same bits, and return the bytes that it takes."""
    _, payload = unseal(seal(Cancel(request_id=1), pack([tensor], COMPACT)))
    (arrived,) = unpack(payload).tensors
    assert (arrived.dtype, arrived.shape) == (tensor.dtype, tensor.shape)
    assert arrived.tobytes() == tensor.tobytes()
    return count_frame_bytes(payload.frames)


@pytest.mark.parametrize(
    "tensor",
    [
        PIXELS,
        np.asarray(PHOTO)[None],
        normalise(PHOTO),
        normalise(PHOTO).transpose(0, 2, 3, 1),
        np.float32(PIXELS),
        PIXELS / np.float32(255),
    ],
    ids=["pixels", "channels last", "normalised", "turned", "0 to 255", "0 to 1"],
)
def test_an_image_takes_about_the_bytes_of_a_png_file(tensor: np.ndarray) -> None:
    assert send(tensor) < 1.1 * count_png_bytes()


@pytest.mark.parametrize(
    "tensor",
    [SAMPLES, SOUND, (SOUND - SOUND.mean()) / SOUND.std(), np.pad(SOUND, ((0, 0), (0, 300_000)))],
    ids=["int16", "floats", "standardised", "padded"],
)
def test_a_sound_takes_no_more_than_its_wav_file(tensor: np.ndarray) -> None:
    assert send(tensor) <= SAMPLES.nbytes


@pytest.mark.parametrize("shape", [(4200,), (1, 3, 40, 35), (1, 40, 35, 3), (2, 3, 4, 5, 5, 7)])
def test_odd_floats_keep_their_bits(shape: tuple[int, ...]) -> None:
    rng = np.random.default_rng(0)
    for bits in (ODD_BITS, ODD_BITS[[0, 2]], ODD_BITS[:1]):
        send(rng.choice(bits, shape).view(np.float32))
    send(rng.integers(0, 1 << 32, shape, np.uint32).view(np.float32))
    send(rng.integers(-(1 << 15), 1 << 15, shape, np.int16))
    send(np.int16([-32768, 32767] * 1000).cumsum(dtype=np.int16) / np.float32(32768))


@given(
    form=st.sampled_from(["integers", "palette", "pcm", "table"]),
    axes=st.lists(st.integers(0, 5), max_size=4),
    num_values=st.sampled_from([0, 1, 768, 1 << 40]),
    dtype=st.sampled_from(["uint8", "int16", "float32", "bool"]),
    shape=st.sampled_from([(), (0,), (3072,), (1, 3, 32, 32)]),
    num_bytes=st.sampled_from([0, 1, 3072, 6144, 6148, 9216]),
)
def test_any_frame_gives_the_specified_tensor_or_is_refused(
    *, form, axes, num_values, dtype, shape, num_bytes
) -> None:
    header = TensorHeader(parameters=Differences(form=form, axes=axes, num_values=num_values))
    spec = TensorSpec(shape=shape, dtype=dtype)
    try:
        tensor = Compact().decode(header, np.random.default_rng(0).bytes(num_bytes), spec)
    except MalformedMessage:
        return
    assert make_tensor_spec(tensor) == spec


def test_an_axis_that_no_tensor_has_is_refused() -> None:
    header = TensorHeader(parameters=Differences(form="integers", axes=(1 << 63,), num_values=0))
    with pytest.raises(MalformedMessage):
        Compact().decode(header, bytes(4), TensorSpec(shape=(4,), dtype="uint8"))


def test_a_frame_of_another_shape_is_refused() -> None:
    payload = pack([PIXELS], COMPACT)
    with pytest.raises(MalformedMessage, match=r"do not give uint8\[1, 3, 161, 224\]"):
        unpack(replace(payload, specs=(TensorSpec(shape=(1, 3, 161, 224), dtype="uint8"),)))
