"""The inputs in the work folder.

They are the models, the images, the untouched models' responses, and the rivals' certificate.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import sys
import time
import timeit
from pathlib import Path
from statistics import median
from unittest.mock import patch

import onnx
import safetensors.numpy
from PIL import Image

from benchmarks.serving.busy_site.machines import make_environment
from benchmarks.serving.busy_site.quotas import time_probe
from benchmarks.serving.busy_site.rival import PlainModel, load_model
from benchmarks.serving.busy_site.sequences import LENGTHS, write_encoder, write_sequences
from drlctl.runtime.artifacts.manifest import load_manifest, name_segment, read_stored
from drlctl.runtime.media.images import find_all_images

IMAGES = {
    "small": (600, 256, 85),
    "large": (200, 768, 80),
    "examples": (100, 256, 85),
    "scenes": (300, 256, 85),
}
"""Folder -> the number of its images, their side and their JPEG quality.

In this order, 1,000 photographs suffice for no model to get an example as a request.
"""
PREPROCESSING = "--samples examples --fit stretch --interpolation bilinear"
OPTIONS = {
    "classifier": f"{PREPROCESSING} --preprocess imagenet",
    "detector": f"{PREPROCESSING} --variants fp32 --boxes yolov8",
    "encoder": f"--input 1x{LENGTHS[1]} --variants fp32 --prediction-type embedding",
}
FOLDERS = {"classifier": ("small", "large"), "detector": ("scenes",), "encoder": ("sequences",)}
"""Model -> the folders with its requests."""


def prepare_inputs(
    work: Path, photos: Path, models: dict[str, Path], *, with_encoder: bool
) -> None:
    """Make what the folder lacks."""
    if not (work / "tls.pem").exists():
        write_images(work, photos)
        write_certificate(work)

    for name, file in models.items():
        if not (work / f"{name}.json").exists():
            shutil.copy(file, work / f"{name}.onnx")
            add_model(work, name)

    if with_encoder and not (work / "encoder.json").exists():
        write_encoder(work / "encoder.onnx")
        write_sequences(work / "sequences")
        add_model(work, "encoder")


def write_certificate(work: Path) -> None:
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=servers"
        " -days 3650 -keyout -"
    )
    (work / "tls.pem").write_bytes(
        subprocess.run(command.split(), capture_output=True, check=True).stdout
    )


def write_images(work: Path, photos: Path) -> None:
    """Fill the folders in turn, and begin again with the first photograph if there are too few.

    A photograph in a folder that is named by a number has that label.
    """
    files = find_all_images(photos)
    random.Random(0).shuffle(files)
    labels = {}
    for folder, (count, side, quality) in IMAGES.items():
        (work / folder).mkdir(parents=True, exist_ok=True)
        for index, file in enumerate(files[:count]):
            with Image.open(file) as photo:
                photo.convert("RGB").resize((side, side), Image.Resampling.LANCZOS).save(
                    work / folder / f"{index}.jpg", quality=quality
                )
            if file.parent.name.isdecimal():
                labels[f"{folder}/{index}.jpg"] = file.parent.name
        files = files[count:] + files[:count]
    (work / "labels.json").write_text(json.dumps(labels))


def add_model(work: Path, name: str) -> None:
    """Give a model to drlctl and to the rivals.

    The detector keeps only the images in which it finds something.
    """
    file = work / f"{name}.onnx"
    run_models_add(work, f"{name}.onnx --name {name} {OPTIONS[name]}")
    model = load_model(file)
    responses = {
        f"{folder}/{path.name}": model.answer(path.read_bytes())
        for folder in FOLDERS[name]
        for path in (work / folder).iterdir()
    }
    for path, response in responses.items():
        if not any(response.values()):
            (work / path).unlink()

    if name == "classifier":
        labels = json.loads((work / "labels.json").read_text())
        responses = {
            path: response | {"label": labels.get(path)} for path, response in responses.items()
        }
        export_variants(work)
    (work / f"{name}.json").write_text(json.dumps(responses))


def find_model_folder(work: Path, name: str) -> Path:
    (folder,) = (
        each.parent
        for each in work.glob(f"first/.local/share/drlctl/models/{name}-*/manifest.json")
        if load_manifest(each.parent).model == name
    )
    return folder


def export_variants(work: Path) -> None:
    """Give the rivals drlctl's int8 graph of the classifier, one file per lower resolution."""
    folder = find_model_folder(work, "classifier")
    manifest = load_manifest(folder)
    if (info := manifest.variants.get("int8")) is None or info.weights is None:
        return

    model = onnx.load_from_string(
        read_stored(
            folder, info.segments[name_segment(0, manifest.num_stages, len(manifest.exit_ends) - 1)]
        )
    )
    weights = safetensors.numpy.load(read_stored(folder, info.weights))
    for tensor in model.graph.initializer:
        if tensor.name in weights:
            tensor.CopyFrom(onnx.numpy_helper.from_array(weights[tensor.name], tensor.name))

    del model.graph.value_info[:]
    for side in (160, 128):
        for axis in model.graph.input[0].type.tensor_type.shape.dim[2:]:
            axis.dim_value = side
        onnx.save(model, work / f"classifier-int8-{side}.onnx")


def add_pair(work: Path, name: str, small: Path) -> None:
    """Add a model again, as NAME-pair, with a small one as a further variant."""
    if not (work / f"{name}-small.onnx").exists():
        run_models_add(
            work,
            f"{name}.onnx --name {name}-pair {OPTIONS[name]}",
            f"--variant=small={small.resolve()}",
        )
        shutil.copy(small, work / f"{name}-small.onnx")


def measure_privacy(work: Path) -> None:
    """Attack the classifier's partition points once.

    With so few images the attack is weak, so it only tells them from the raw input.
    """
    from drlctl.releases.privacy import attack_model  # these import torch
    from drlctl.runtime.models.privacy.reconstruction import AttackSpec

    folder = find_model_folder(work, "classifier")
    with patch.dict(os.environ, make_environment(work / "first"), clear=True):
        for name, info in load_manifest(folder).variants.items():
            if not info.reconstruction_ssim:
                attack_model(
                    folder,
                    lambda text, _: print(text, file=sys.stderr),
                    AttackSpec(epochs=1, batch_size=16),
                    [name],
                ).store(folder)


def run_models_add(work: Path, words: str, *more: str) -> None:
    command = [sys.executable, "-m", "drlctl", "models", "add", *words.split(), *more]
    subprocess.run(
        command, cwd=work, env=make_environment(work / "first"), stdout=sys.stderr, check=True
    )


def count_probes(work: Path, name: str) -> float:
    """The time of a model for a small image, in probes (quotas.py).

    The folder keeps it, so that all runs have the same speeds.
    """
    kept = work / f"{name}.probes"
    if not kept.exists():
        model = PlainModel(work / f"{name}.onnx")
        image = (work / "small" / "0.jpg").read_bytes()
        timer = timeit.Timer(lambda: model.answer(image), timer=time.thread_time)
        kept.write_text(str(median(timer.timeit(1) / time_probe() for _ in range(100))))
    return float(kept.read_text())
