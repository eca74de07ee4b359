"""Three networks with random weights, and each kind of request for them."""

from __future__ import annotations

import io
import itertools
import sys
import wave
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import onnx
import onnxruntime as ort
from PIL import Image

import drlctl
from drlctl.runtime.models.build import ensure_model

HTTP, JSON, CLIENT, SESSION = "HTTP", "HTTP, JSON", "`Client`", "`InferenceSession`"
RATE_HZ, SOUND_S = 16_000, 120
TILE = 256
POOLED = "mean = GlobalAveragePool(last) logits = Flatten(mean)"
HEAVY_TRUNK = ((64, 7, 2), (256, 3, 2), *[(256, 3, 1)] * 9, (100, 1, 1))
"""It takes 19 billion multiplications."""
MODELS = {
    "classifier": {"preprocess": "0-1"},
    "segmenter": {"preprocess": "0-1", "prediction_type": "map"},
    "listener": {"preprocess": "16kHz", "prediction_type": "tensors"},
}


class Case(NamedTuple):
    """One kind of request."""

    name: str
    model: str
    data: bytes | np.ndarray
    """A file, or the network's input."""
    tensor: np.ndarray
    """The network's input."""
    reference_bytes: int
    """The smallest standard file with that input: its own, or a PNG file of the resized pixels."""
    interfaces: tuple[str, ...] = (HTTP, CLIENT)


def write_network(
    name: str, shape: Sequence[int | str], layers: Sequence[tuple[int, int, int]], end: str
) -> None:
    """Write NAME.onnx. Each layer is a convolution with its width, kernel size and stride.

    `end` is ONNX text that makes `logits` of the last one's result, `last`.
    """
    rng = np.random.default_rng(0)
    num_axes = len(shape) - 2
    steps, weights, before = ["a0 = Identity(x)"], [], int(shape[1])
    for number, (width, size, stride) in enumerate(layers):
        kernel = rng.standard_normal((width, before, *[size] * num_axes), np.float32)
        weights.append(onnx.numpy_helper.from_array(kernel / kernel[0].size ** 0.5, f"w{number}"))
        geometry = f"strides={[stride] * num_axes}, pads={[size // 2] * 2 * num_axes}"
        result = "last" if number == len(layers) - 1 else f"c{number}"
        steps.append(f"{result} = Conv<{geometry}>(a{number}, w{number})")
        if result != "last":
            steps.append(f"a{number + 1} = Relu({result})")
        before = width

    sizes = ",".join(map(str, shape))
    output = f"1,{before}" if "Pool" in end else f"1,{before},{shape[2]},{shape[3]}"
    model = onnx.parser.parse_model(
        f'<ir_version: 8, opset_import: ["": 17]> {name} (float[{sizes}] x)'
        f" => (float[{output}] logits) {{ {' '.join(steps)} {end} }}"
    )
    model.graph.initializer.extend(weights)
    onnx.save(model, f"{name}.onnx")


def add_models(classifier_trunk: Sequence[tuple[int, int, int]] = HEAVY_TRUNK) -> list[Path]:
    enlarged = (
        "scales = Constant<value = float[4] {1, 1, 8, 8}>()"
        ' logits = Resize<mode="linear">(last, , scales)'
    )
    write_network("classifier", (1, 3, 224, 224), classifier_trunk, POOLED)
    trunk = [(32, 3, 2), (64, 3, 2), (128, 3, 2), (21, 1, 1)]
    write_network("segmenter", (1, 3, 512, 512), trunk, enlarged)
    write_network("listener", (1, 1, "samples"), [(16, 9, 4), (32, 9, 4), (10, 9, 4)], POOLED)
    return [
        ensure_model(drlctl.add_model(f"{name}.onnx", variants=["fp32"], **settings))
        for name, settings in MODELS.items()
    ]


def find_inputs(photo_folder: Path, sound_folder: Path) -> tuple[list[Path], list[Path]]:
    photos, sounds = sorted(photo_folder.rglob("*.jpg")), sorted(sound_folder.rglob("*.wav"))
    if not photos or not sounds:
        sys.exit(f"error: expected .jpg files in {photo_folder}, and .wav files in {sound_folder}")
    return photos, sounds


def make_mosaic(photos: Sequence[Path], width: int, height: int) -> Image.Image:
    mosaic = Image.new("RGB", (width, height))
    corners = itertools.product(range(0, width, TILE), range(0, height, TILE))
    for corner, photo in zip(corners, itertools.cycle(photos)):
        mosaic.paste(Image.open(photo).resize((TILE, TILE)), corner)
    return mosaic


def encode(image: Image.Image, kind: str, **options: int) -> bytes:
    image.save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


def make_image_case(name: str, model: str, file: bytes, side: int) -> Case:
    """The image is resized and cropped as by torchvision."""
    image = Image.open(io.BytesIO(file)).convert("RGB")
    width, height = (each * side // min(image.size) for each in image.size)
    left, top = round((width - side) / 2), round((height - side) / 2)
    resized = image.resize((width, height), Image.Resampling.BILINEAR)
    pixels = resized.crop((left, top, left + side, top + side))

    tensor = np.asarray(pixels).transpose(2, 0, 1)[None] * np.float32(1 / 255)
    return Case(name, model, file, tensor.copy(), min(len(file), len(encode(pixels, "PNG"))))


def make_sound_case(sounds: Sequence[Path]) -> Case:
    """The samples count as 16 kHz, whatever their rate."""
    num_bytes = 2 * RATE_HZ * SOUND_S
    samples = bytearray()
    remaining = itertools.cycle(sounds)
    while len(samples) < num_bytes:
        with wave.open(str(next(remaining))) as clip:
            samples += clip.readframes(clip.getnframes())

    with wave.open(file := io.BytesIO(), "wb") as joined:
        joined.setparams((1, 2, RATE_HZ, 0, "NONE", ""))
        joined.writeframes(samples[:num_bytes])
    tensor = np.frombuffer(samples[:num_bytes], np.int16)[None, None] / np.float32(1 << 15)
    return Case("WAV, 2 minutes", "listener", file.getvalue(), tensor, file.tell())


def list_cases(photos: Sequence[Path], sounds: Sequence[Path]) -> list[Case]:
    """The first is the large photograph."""
    large = encode(make_mosaic(photos, 4000, 3000), "JPEG", quality=90)
    screen = encode(make_mosaic(photos, 1920, 1080), "PNG", compress_level=3)
    square = encode(make_mosaic(photos, 512, 512), "JPEG", quality=90)
    floats = make_image_case("normalised floats", "classifier", screen, 224)
    normalised = (floats.tensor - np.float32(0.45)) / np.float32(0.225)
    sound = make_sound_case(sounds)
    return [
        make_image_case("JPEG, 12 megapixels", "classifier", large, 224),
        make_image_case("PNG, 1080p", "classifier", screen, 224),
        make_image_case("small JPEG", "classifier", photos[0].read_bytes(), 224),
        floats._replace(
            data=normalised, tensor=normalised, interfaces=(HTTP, JSON, CLIENT, SESSION)
        ),
        sound,
        sound._replace(name="its samples as floats", data=sound.tensor, interfaces=(SESSION,)),
        make_image_case("segmentation, 21 x 512 x 512", "segmenter", square, 512),
    ]


def compute_expected(case: Case) -> np.ndarray:
    """The response of the untouched model; for the segmenter, the class of each pixel."""
    (logits,) = ort.InferenceSession(f"{case.model}.onnx").run(None, {"x": case.tensor})
    return np.asarray(logits.argmax(1).astype(np.uint8) if case.model == "segmenter" else logits)
