"""Tests of converting files and arrays to the tensors of a request."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from PIL import Image

from drlctl.client.request_inputs import Data, to_input
from drlctl.runtime.artifacts.manifest import ImageInput, Manifest, VariantInfo
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.errors import (
    DrlctlError,
    InvalidDataset,
    InvalidImage,
    InvalidInput,
    InvalidTensor,
)
from drlctl.runtime.messages import TensorSpec
from tests.support.models.sounds import RATE_HZ, save_sound

IDS, MASK = np.arange(12).reshape(3, 4), np.ones((3, 4), dtype=np.int64)


GREY = {"input": TensorSpec(shape=(1, 1, 8, 8), dtype="uint8")}


def manifest(inputs: dict[str, TensorSpec], dataset: str = "") -> Manifest:
    """The manifest of a model with these inputs."""
    variant = VariantInfo(
        cuts=(tuple(inputs.values()),),
        segments={},
        stage_reference_s=(),
        head_reference_s=(0.0,),
        accuracy={},
        size_bytes=0,
    )
    return Manifest(
        model="own",
        classes=(),
        num_stages=1,
        exit_ends=(1,),
        input_names=tuple(inputs),
        images=ImageInput() if next(iter(inputs.values())).dtype == "uint8" else None,
        variants={"fp32": variant},
        dataset=dataset,
        built_on="here",
    )


def to_tensors(data: Data, model: Manifest, **options: Any) -> list[np.ndarray]:
    """The tensors of a request."""
    return to_input(data, model, **options).tensors


TEXTS = manifest({name: TensorSpec(shape=(1, 4), dtype="int64") for name in ("ids", "mask")})
PHOTOS = manifest({"pixels": TensorSpec(shape=(1, 3, 8, 8), dtype="uint8")})


def test_arrays_are_matched_by_name(tmp_path: Path) -> None:
    """The batch axis may be missing, and labels in a file do not matter."""
    np.savez(tmp_path / "a.npz", mask=MASK, ids=IDS, labels=np.zeros(3, int))
    for data in (
        tmp_path / "a.npz",
        {"mask": MASK[1], "ids": IDS[1]},
        {"mask": MASK[1:2], "ids": IDS[1:2]},
    ):
        ids, mask = to_tensors(data, TEXTS, index=1)
        np.testing.assert_array_equal(ids, [[4, 5, 6, 7]])
        np.testing.assert_array_equal(mask, [[1, 1, 1, 1]])


def test_a_photograph_is_sent_as_it_is(tmp_path: Path) -> None:
    """Nodes decode it. A file that is no image is refused before."""
    Image.new("RGB", (40, 20), (250, 200, 30)).save(tmp_path / "photo.jpg")
    (file,) = to_tensors(tmp_path / "photo.jpg", PHOTOS)
    assert (file.dtype, file.tobytes()) == (np.uint8, (tmp_path / "photo.jpg").read_bytes())
    (tmp_path / "notes.jpg").write_text("no image")
    with pytest.raises(InvalidImage, match=r"notes\.jpg is not a readable image"):
        to_tensors(tmp_path / "notes.jpg", PHOTOS)


def test_a_sound_is_read_at_the_rate_of_the_model(tmp_path: Path) -> None:
    """A model for something else refuses it."""
    path = save_sound(tmp_path / "a.wav", np.full((4, 1), 16384))
    sounds = manifest({"input": TensorSpec(shape=(1, 6), dtype="float32")})
    (tensor,) = to_tensors(path, msgspec.structs.replace(sounds, sampling_rate_hz=RATE_HZ))
    np.testing.assert_array_equal(tensor, [[0.5, 0.5, 0.5, 0.5, 0, 0]])
    with pytest.raises(InvalidTensor, match=r"takes no \.wav files"):
        to_tensors(path, sounds)


def test_what_the_model_does_not_get_is_noted(tmp_path: Path) -> None:
    """The sides of a cropped image, further frames, and the end of a long sound."""
    Image.new("RGB", (40, 20)).save(tmp_path / "wide.png")
    Image.new("RGB", (9, 9)).save(
        tmp_path / "film.gif", save_all=True, append_images=[Image.new("RGB", (9, 9), "red")]
    )
    assert to_input(tmp_path / "wide.png", PHOTOS).notes == (
        "the model saw only the centre, 50% of the image",
    )
    assert (
        to_input(
            tmp_path / "wide.png",
            msgspec.structs.replace(PHOTOS, images=ImageInput(fit="letterbox")),
        ).notes
        == ()
    )
    assert to_input(tmp_path / "film.gif", PHOTOS).notes == (
        "the model saw only the first of the file's frames",
    )
    sounds = msgspec.structs.replace(
        manifest({"x": TensorSpec(shape=(1, RATE_HZ), dtype="float32")}), sampling_rate_hz=RATE_HZ
    )
    path = save_sound(tmp_path / "long.wav", np.ones((3 * RATE_HZ, 1)))
    assert to_input(path, sounds).notes == ("the model heard only the first 1 s of 3 s",)
    any_length = msgspec.structs.replace(
        sounds, own_inputs=(TensorType(name="x", dtype="float32", shape=(1, None)),)
    )
    whole = to_input(path, any_length)
    assert (whole.tensors[0].shape, whole.notes) == ((1, 3 * RATE_HZ), ())


def test_only_models_of_digits_expect_drawings(tmp_path: Path) -> None:
    """Black ink on white becomes bright on dark for them, and for others on request."""
    Image.new("L", (24, 24), 255).save(tmp_path / "sheet.png")
    prepared = {
        (dataset, ink): to_tensors(tmp_path / "sheet.png", manifest(GREY, dataset), ink=ink)[
            0
        ].shape
        == (1, 1, 8, 8)
        for dataset in ("digits", "rooms")
        for ink in (None, True, False)
    }
    assert [key for key, is_drawing in prepared.items() if is_drawing] == [
        ("digits", None),
        ("digits", True),
        ("rooms", True),
    ]


@pytest.mark.parametrize(
    ("data", "options", "error", "message"),
    [
        ({"ids": IDS[0]}, {}, InvalidDataset, "must have the network's inputs ids, mask; got ids"),
        (
            {"ids": IDS, "mask": MASK},
            {},
            InvalidTensor,
            r"'ids' of the model must be int64\[1, 4\], got int64\[3, 4\]",
        ),
        ({"ids": IDS[0], "mask": MASK[0] > 0}, {}, InvalidTensor, r"'mask' .* got bool\[4\]"),
        ("a.npz", {"index": 3}, InvalidInput, "has 3 examples"),
        (
            "a.png",
            {},
            InvalidTensor,
            r"takes no \.png files; .* ids int64\[1, 4\], mask int64\[1, 4\]",
        ),
    ],
)
def test_what_does_not_fit_is_explained(
    data: Any, options: dict[str, int], error: type[DrlctlError], message: str, tmp_path: Path
) -> None:
    """The message has the expected arrays."""
    np.savez(tmp_path / "a.npz", ids=IDS, mask=MASK)
    with pytest.raises(error, match=message):
        to_tensors(tmp_path / data if isinstance(data, str) else data, TEXTS, **options)


def photograph(height: int, width: int, channels: int) -> np.ndarray:
    return np.random.default_rng(0).integers(0, 256, (height, width, channels), np.uint8)


def as_png(image: Image.Image, **options: Any) -> bytes:
    image.save(file := io.BytesIO(), "PNG", **options)
    return file.getvalue()


@pytest.mark.parametrize(
    "spec",
    [
        ImageInput(resize=10),
        ImageInput(fit="letterbox", interpolation="opencv"),
        ImageInput(fit="stretch"),
    ],
)
@pytest.mark.parametrize("shape", [(30, 50, 3), (8, 8, 3), (3, 2, 3), (20, 9, 4), (20, 9, 1)])
def test_an_image_in_memory_gives_the_pixels_that_nodes_decode_from_its_file(
    spec: ImageInput, shape: tuple[int, int, int]
) -> None:
    model = msgspec.structs.replace(PHOTOS, images=spec)
    frame = photograph(*shape)
    image = Image.fromarray(frame[..., 0] if shape[2] == 1 else frame)
    file = to_input(as_png(image), model)
    opencv = frame[..., [2, 1, 0, 3][: shape[2]]] if shape[2] > 1 else frame
    for sent in (
        to_input(image, model),
        to_input(frame, model),
        to_input(np.asarray(image), model),
        to_input(opencv, model, bgr=True),
    ):
        np.testing.assert_array_equal(sent.tensors[0], model.decode(file.tensors[0]))
        assert (sent.image_size, sent.notes) == ((shape[1], shape[0]), file.notes)


def test_an_image_is_turned_upright_and_stays_as_it_was() -> None:
    exif = Image.Exif()
    exif[0x0112] = 6
    content = as_png(Image.fromarray(photograph(10, 30, 3)), exif=exif)
    image = Image.open(io.BytesIO(content))
    sent = to_input(image, PHOTOS)
    np.testing.assert_array_equal(sent.tensors[0], PHOTOS.decode(np.frombuffer(content, np.uint8)))
    assert (sent.image_size, image.size) == ((10, 30), (30, 10))


@pytest.mark.parametrize("bgr", [False, True])
@pytest.mark.parametrize("padding", [0, 255])
def test_a_fourth_channel_of_padding_hides_nothing(padding: int, *, bgr: bool) -> None:
    frame = np.random.default_rng(0).integers(0, 256, (8, 8, 3), np.uint8)
    padded = np.dstack([frame, np.full((8, 8), padding, np.uint8)])
    np.testing.assert_array_equal(
        to_input(padded, PHOTOS, bgr=bgr).tensors, to_input(frame, PHOTOS, bgr=bgr).tensors
    )


def test_drawings_and_sounds_in_memory_are_read_as_their_files(tmp_path: Path) -> None:
    drawing = Path(__file__).parents[3] / "examples" / "seven.png"
    sound = save_sound(tmp_path / "a.wav", np.full((4, 1), 16384))
    sounds = msgspec.structs.replace(
        manifest({"input": TensorSpec(shape=(1, 6), dtype="float32")}), sampling_rate_hz=RATE_HZ
    )
    np.testing.assert_array_equal(to_tensors(sound.read_bytes(), sounds), to_tensors(sound, sounds))
    digits = manifest(GREY, "digits")
    with Image.open(drawing) as image:
        for data in (
            drawing.read_bytes(),
            np.fromfile(drawing, np.uint8)[:, None],
            image,
            np.asarray(image.convert("RGBA")),
        ):
            np.testing.assert_array_equal(to_tensors(data, digits), to_tensors(drawing, digits))


FLOATS = manifest({"x": TensorSpec(shape=(1, 2), dtype="float32")})
NARROW = manifest({"x": TensorSpec(shape=(1, 2), dtype="int32")})


@pytest.mark.parametrize(
    ("data", "model"),
    [
        ([1, 2], FLOATS),
        (np.float64([1, 2]), FLOATS),
        ([[1, 2]], NARROW),
        (np.int32([1, 2]), NARROW),
    ],
)
def test_numbers_get_the_models_type_in_a_copy(data: Any, model: Manifest) -> None:
    (tensor,) = to_tensors(data, model)
    assert (tensor.dtype, tensor.tolist()) == (model.input.dtype, [[1, 2]])
    assert not np.shares_memory(tensor, data)


def test_a_string_is_the_text_for_a_model_of_texts() -> None:
    model = msgspec.structs.replace(
        NARROW, own_inputs=(TensorType(name="x", dtype="text", shape=(None, 1)),)
    )
    assert to_tensors("ab", model)[0].tolist() == [[[97, 98]]]


@pytest.mark.parametrize(
    ("data", "model", "message"),
    [
        (None, PHOTOS, "expected a path, .* got NoneType"),
        (io.BytesIO(), PHOTOS, "got BytesIO"),
        ([[1], [1, 2]], FLOATS, "cannot make an array of the list"),
        (b"", PHOTOS, "the file of 0 bytes is not a readable image"),
        (photograph(0, 4, 3), PHOTOS, "it has 4x0 pixels"),
        (Image.new("F", (4, 4)), PHOTOS, "the range of its values"),
        (photograph(9, 9, 3) / 255, PHOTOS, r"got float64\[9, 9, 3\]; or give an image as uint8"),
        ([photograph(9, 9, 3)] * 2, PHOTOS, "several to `infer_batch`"),
        (Image.new("RGB", (4, 4)), FLOATS, r"takes no images; give the arrays x float32\[1, 2\]"),
        (b"abc", FLOATS, "takes no bytes"),
        (np.uint8([1, 2]), FLOATS, r"got uint8\[2\]"),
        ([1, 2**40], NARROW, r"got int64\[2\]"),
        ([1e300, 2], FLOATS, "too large for float32"),
        ([1.5, 2], NARROW, r"got float64\[2\]"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_data_in_memory_are_refused_with_a_reason(
    data: Any, model: Manifest, message: str
) -> None:
    with pytest.raises(InvalidInput, match=message):
        to_input(data, model)
