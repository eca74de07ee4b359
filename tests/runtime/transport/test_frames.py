"""Tests of encoding and decoding messages."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidDecision, InvalidTensor, MalformedMessage
from drlctl.runtime.messages import (
    MAX_FILE_BYTES,
    Ack,
    ChunkQuery,
    Gossip,
    Join,
    MaskKeys,
    Message,
    Round,
    SetTau,
    StartEpisode,
    Upload,
    Work,
)
from drlctl.runtime.transport.codecs import CODECS
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES, pack, unpack
from drlctl.runtime.transport.compatibility import MAGIC
from drlctl.runtime.transport.frames import (
    MAX_FRAMES,
    MAX_HEADER_BYTES,
    count_frame_bytes,
    from_frames,
    seal,
    to_frames,
    unseal,
)
from tests.support.core.messages import CASES, DECISION, FLOATS, IMAGE, KEYS, call, reply


def test_every_message_has_a_case() -> None:
    """The tests cover every type of message."""
    assert {type(message) for message, _ in CASES} == set(Message.__args__)


@pytest.mark.slow
@pytest.mark.parametrize(("message", "tensors"), CASES, ids=lambda value: type(value).__name__)
def test_round_trip(message: Message, tensors: list[np.ndarray]) -> None:
    """A message and its tensors survive encoding and decoding."""
    decoded, arrays = from_frames(to_frames(message, tensors))
    assert decoded == message
    for got, expected in zip(arrays, tensors, strict=True):
        np.testing.assert_array_equal(got, expected)
        assert got.dtype == expected.dtype


@pytest.mark.slow
@pytest.mark.parametrize(("message", "tensors"), CASES, ids=lambda value: type(value).__name__)
def test_truncation_is_malformed(message: Message, tensors: list[np.ndarray]) -> None:
    """A truncated header, and missing or additional frames, are malformed."""
    frames = [bytes(frame) for frame in to_frames(message, tensors)]
    for end in range(len(frames[0])):
        with pytest.raises(MalformedMessage):
            from_frames([frames[0][:end], *frames[1:]])

    with pytest.raises(MalformedMessage):
        from_frames([*frames, b"more"])
    if tensors:
        with pytest.raises(MalformedMessage):
            from_frames(frames[:-1])
        with pytest.raises(MalformedMessage):
            from_frames([*frames[:-1], frames[-1][:-1]])


@given(st.lists(st.binary(max_size=200), max_size=5))
def test_garbage_is_malformed(frames: list[bytes]) -> None:
    """Random bytes are malformed."""
    with pytest.raises(MalformedMessage):
        from_frames(frames)


@pytest.mark.slow
@settings(max_examples=400)
@given(st.sampled_from(CASES), st.data())
def test_a_mutated_message_decodes_or_is_malformed(
    case: tuple[Message, list[np.ndarray]], data: st.DataObject
) -> None:
    """A message with flipped bytes is malformed, or decodes to a valid message."""
    frames = [bytearray(frame) for frame in to_frames(*case)]
    for _ in range(data.draw(st.integers(1, 4))):
        index = data.draw(st.integers(4, len(frames[0]) - 1))
        frames[0][index] = data.draw(st.integers(0, 255))
    try:
        message, _ = from_frames([bytes(frame) for frame in frames])
    except MalformedMessage:
        return
    assert type(message) in Message.__args__


@pytest.mark.parametrize(
    ("frames", "words"),
    [
        ([], f"1..{MAX_FRAMES} frames"),
        ([b"x"] * (MAX_FRAMES + 1), f"1..{MAX_FRAMES} frames"),
        ([b"x" * (MAX_HEADER_BYTES + 1)], "header must have at most"),
        ([b"drl4", bytes(MAX_TENSOR_BYTES + 1)], "message must have at most"),
        ([b"drl99\x92"], "upgrade drlctl on this host"),
    ],
)
def test_sizes_are_bounded_before_decoding(frames: list[bytes], words: str) -> None:
    """Too many frames, too large messages and other versions are refused before decoding."""
    with pytest.raises(MalformedMessage, match=words.replace("..", r"\.\.")):
        from_frames(frames)


@pytest.mark.parametrize("codec", ["identity", "int8"])
def test_the_sender_hears_at_once_what_is_too_large(codec: str) -> None:
    """Sending a too large tensor raises an error, and the largest allowed one can be received."""
    largest = np.zeros(MAX_TENSOR_BYTES, dtype=np.uint8)
    assert (
        from_frames(seal(Ack(request_id=1), pack([largest], codec)))[1][0].size == MAX_TENSOR_BYTES
    )
    with pytest.raises(InvalidTensor, match=f"at most {MAX_TENSOR_BYTES}"):
        pack([largest, np.zeros(1, dtype=np.uint8)], codec)
    with pytest.raises(InvalidTensor):
        to_frames(Ack(request_id=1), [largest, np.zeros(1, dtype=np.uint8)])


@pytest.mark.parametrize("num_bytes", [0, 3, 5, 60_000_000])
def test_a_frame_of_another_length_than_its_spec_says_is_malformed(num_bytes: int) -> None:
    """A frame whose length differs from its spec is malformed."""
    header, frame = to_frames(Ack(request_id=1), [np.zeros(4, dtype=np.uint8)])
    assert len(frame) == 4
    with pytest.raises(MalformedMessage, match="needs 4 bytes"):
        unseal([header, bytes(num_bytes)])


def test_a_huge_shape_allocates_nothing() -> None:
    """A header with a huge shape is refused without allocating memory."""
    header = bytes(
        to_frames(Work(request_id=1, decision=DECISION, stage=1, budget_s=0.2), [FLOATS])[0]
    )
    envelope = msgspec.msgpack.decode(header[len(MAGIC) :])
    envelope[1][0]["shape"] = [2**20, 2**20]
    with pytest.raises(MalformedMessage, match="needs 4398046511104 bytes"):
        from_frames([MAGIC + msgspec.msgpack.encode(envelope), FLOATS.tobytes()])


@pytest.mark.parametrize("field", ["budget_s"])
@pytest.mark.parametrize("value", [float("nan"), float("inf"), -1.0])
def test_numbers_that_are_no_durations_are_malformed(field: str, value: float) -> None:
    """Durations that are negative or not finite are malformed."""
    header = bytes(to_frames(Work(request_id=1, decision=DECISION, stage=1, budget_s=0.2))[0])
    envelope = msgspec.msgpack.decode(header[len(MAGIC) :])
    envelope[0][field] = value
    with pytest.raises(MalformedMessage, match=field):
        from_frames([MAGIC + msgspec.msgpack.encode(envelope)])


NAN, INF = float("nan"), float("inf")


@pytest.mark.parametrize(
    ("message", "field", "values"),
    [
        (StartEpisode(seed=1, starts_in_s=0.1), "starts_in_s", (NAN, INF, -0.1)),
        (call(Round(round=1, tau=5)), "within_s", (NAN, -1.0)),
        (call(Round(round=1, tau=5)), "loss", (NAN, INF, -INF)),
        (call(Round(round=1, tau=5)), "drift", (NAN, -0.1, 1.1)),
        (Join(job="j", client="a", num_examples=1), "client", ("", "a" * 129)),
        (Join(job="j", client="a", num_examples=1), "num_examples", (-1, 1.5)),
        (SetTau(job="j", tau=1), "tau", (0, -1)),
        (
            Gossip(request_id=1, job="j", client="a", target="b", weight=0.5),
            "weight",
            (NAN, INF, 0.0, -1.0),
        ),
        (reply(Upload(joules=0.5)), "joules", (NAN, INF, -1.0)),
        (
            ChunkQuery(sha256="0" * 64, offset=0),
            "sha256",
            ("0" * 63, "0" * 64 + "\n", "A" * 64, "../" + "0" * 61),
        ),
        (ChunkQuery(sha256="0" * 64, offset=0), "offset", (-1, MAX_FILE_BYTES + 1)),
        (reply(MaskKeys(keys=KEYS)), "keys", ({"seal": bytes(31), "mask": bytes(32)},)),
    ],
    ids=lambda value: (
        type(value).__name__ if isinstance(value, msgspec.Struct) else str(value)[:20]
    ),
)
def test_values_out_of_their_range_are_malformed(
    message: Message, field: str, values: tuple[object, ...]
) -> None:
    """Values outside their range are malformed."""
    header = bytes(to_frames(message)[0])
    assert from_frames([header])[0] == message
    for value in values:
        envelope = msgspec.msgpack.decode(header[len(MAGIC) :])
        (envelope[0] if hasattr(message, field) else envelope[0]["body"])[field] = value
        with pytest.raises(MalformedMessage, match=field):
            from_frames([MAGIC + msgspec.msgpack.encode(envelope)])


def test_zero_sized_and_zero_dimensional_tensors_travel() -> None:
    """Empty tensors and scalars survive encoding and decoding."""
    for tensor in (np.float32(3.5).reshape(()), np.zeros((0, 3), np.float32)):
        _, (got,) = from_frames(to_frames(Ack(request_id=1), [tensor]))
        assert got.shape == tensor.shape


def test_num_bytes_counts_header_and_tensors() -> None:
    """`num_bytes` counts the header and the tensors."""
    frames = to_frames(Ack(request_id=1), [IMAGE])
    assert count_frame_bytes(frames) == len(frames[0]) + 16


# ---------------------------------------------------------------- encoded tensors

WORK = Work(request_id=1, decision=DECISION, stage=1, budget_s=0.2)
ACTIVATIONS = np.maximum(np.random.default_rng(0).normal(size=(1, 8, 6, 6)), 0.0).astype(np.float32)


def tampered(
    codec: str, position: int, value: object, tensor: np.ndarray = ACTIVATIONS
) -> list[bytes]:
    """An encoded message with one changed entry of its envelope: 1 specs, 2 codec, 3 headers."""
    frames = [bytes(frame) for frame in seal(WORK, pack([tensor], codec))]
    envelope = msgspec.msgpack.decode(frames[0][len(MAGIC) :])
    envelope[position] = value
    return [MAGIC + msgspec.msgpack.encode(envelope), *frames[1:]]


@pytest.mark.parametrize("codec", CODECS)
def test_tensors_travel_encoded(codec: str) -> None:
    """Tensors are sent with the codec, and integers stay the same."""
    sent = [ACTIVATIONS, IMAGE, np.float32(2.0).reshape(())]
    message, got = from_frames([bytes(frame) for frame in seal(WORK, pack(sent, codec))])
    assert message == WORK
    for tensor, arrived in zip(sent, got, strict=True):
        encoded = CODECS[codec].encode(tensor)
        expected = CODECS[codec].decode(
            encoded.header, encoded.frame, unseal(to_frames(WORK, [tensor]))[1].specs[0]
        )
        np.testing.assert_array_equal(arrived, expected)
        assert (arrived.shape, arrived.dtype) == (tensor.shape, tensor.dtype)


def test_identity_adds_nothing_to_the_wire() -> None:
    """The identity codec adds no bytes to a message."""
    frames = to_frames(WORK, [ACTIVATIONS])
    envelope = msgspec.msgpack.decode(bytes(frames[0])[len(MAGIC) :])
    assert len(envelope) == 2
    assert bytes(frames[1]) == ACTIVATIONS.tobytes()


@pytest.mark.parametrize("codec", ["identity", "int8+zstd"])
def test_packing_elsewhere_gives_the_same_frames(codec: str) -> None:
    """Without a codec, `pack` and `seal` give the frames of `to_frames`.

    `unseal` and `unpack` invert them.
    """
    payload = pack([ACTIVATIONS, IMAGE], codec)
    frames = [bytes(frame) for frame in seal(WORK, payload)]
    assert (frames == [bytes(frame) for frame in to_frames(WORK, [ACTIVATIONS, IMAGE])]) is (
        codec == "identity"
    )
    message, received = unseal(frames)
    assert (message, received.codec, received.specs) == (WORK, codec, payload.specs)
    unpacked = unpack(received)
    for one, other in zip(unpacked.tensors, from_frames(frames)[1], strict=True):
        np.testing.assert_array_equal(one, other)

    assert payload.encode_s > 0.0
    assert unpacked.decode_s > 0.0


def test_sending_with_an_unknown_codec_is_refused() -> None:
    """Sending with an unknown codec raises an error that lists the known ones."""
    with pytest.raises(InvalidDecision, match="unknown codec 'zip'"):
        seal(WORK, pack([ACTIVATIONS], "zip"))


@pytest.mark.parametrize(
    ("codec", "position", "value", "words"),
    [
        ("int8", 2, "zip", "unknown codec 'zip'"),
        ("int8", 2, "identity", "expected 0"),
        ("int8", 3, [], "expected 1 headers for 1 tensors"),
        ("int8", 3, [[["AsIs"]]], "frame with Affine parameters"),
        ("int8", 3, [[["Affine", float("nan"), 0]]], "`float` > 0"),
        ("int8", 3, [[["Affine", 0.0, 0]]], "`float` > 0"),
        ("int8", 3, [[["Affine", 1e300, 0]]], "too large for float32 tensors"),
        ("int8", 3, [[["Affine", 1.0, 256]]], "`int` <= 255"),
        ("int8", 3, [[["Affine", 1.0, 0], True]], "uncompressed frame"),
        ("int8+zstd", 3, [[["Affine", 1.0, 0]]], "needs 288 bytes"),
        ("topk10", 3, [[["Sparse", -1]]], "`int` >= 0"),
        ("topk10", 3, [[["Sparse", 30]]], "keeps at most 29 of 288"),
        ("topk10", 3, [[["Sparse", 28]]], "22 bytes are too many for 28 of 288 indices"),
        (
            "topk10",
            1,
            [{"shape": [2**20, 2**20], "dtype": "float32"}],
            "decoded tensors, got 4398046511104",
        ),
        ("topk10", 1, [{"shape": [2**40, 0], "dtype": "float32"}], "bytes of decoded tensors"),
        ("identity", 1, [{"shape": [2**62, 0, 3], "dtype": "float32"}], "needs 0 bytes"),
    ],
)
def test_invalid_codec_headers_are_malformed(
    codec: str, position: int, value: object, words: str
) -> None:
    """Invalid codecs, headers and parameters are malformed."""
    with pytest.raises(MalformedMessage, match=words):
        from_frames(tampered(codec, position, value))


def test_an_empty_tensor_of_an_impossible_shape_is_malformed() -> None:
    """An empty tensor with an impossible shape is malformed."""
    frames = tampered(
        "identity", 1, [{"shape": [2**62, 0, 3], "dtype": "float32"}], np.zeros((0,), np.float32)
    )
    with pytest.raises(MalformedMessage, match="is impossible"):
        from_frames(frames)


@pytest.mark.slow
@settings(max_examples=400)
@given(st.sampled_from(sorted(set(CODECS) - {"identity"})), st.data())
def test_a_mutated_encoded_message_decodes_or_is_malformed(codec: str, data: st.DataObject) -> None:
    """An encoded message with flipped bytes is malformed, or decodes to a valid message."""
    frames = [bytearray(frame) for frame in seal(WORK, pack([ACTIVATIONS, IMAGE], codec))]
    for _ in range(data.draw(st.integers(1, 4))):
        frame = data.draw(st.sampled_from(frames))
        frame[data.draw(st.integers(0, len(frame) - 1))] = data.draw(st.integers(0, 255))
    try:
        message, _ = from_frames([bytes(frame) for frame in frames])
    except MalformedMessage:
        return
    assert type(message) in Message.__args__
