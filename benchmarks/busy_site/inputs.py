"""The inputs in the work folder: models, pictures, the untouched models' answers, and the rivals' certificate."""

from __future__ import annotations

import json
import random
import shutil
import subprocess
import sys
import time
import timeit
from pathlib import Path
from statistics import median
from types import SimpleNamespace

from onnxruntime import quantization
from PIL import Image

from benchmarks.busy_site.machines import make_environment
from benchmarks.busy_site.quotas import time_probe
from benchmarks.busy_site.rival import PlainModel, load_model
from benchmarks.busy_site.sequences import LENGTHS, write_encoder, write_sequences
from drlctl.runtime.pictures import find_all_pictures

PICTURES = {"small": (200, 256, 85), "large": (60, 768, 80), "scenes": (300, 256, 85), "examples": (100, 256, 85)}
"""Folder -> the number of its pictures, their side and their JPEG quality."""
PREPROCESSING = "--unlabelled examples --fit stretch --interpolation bilinear"
OPTIONS = {
    "classifier": f"{PREPROCESSING} --variants fp32,int8",
    "detector": f"{PREPROCESSING} --variants fp32 --boxes yolov8 --mean 0 --std 1",
    "encoder": f"--input 1x{LENGTHS[1]} --variants fp32 --answer embedding",
}
FOLDERS = {"classifier": ("small", "large"), "detector": ("scenes",), "encoder": ("sequences",)}
"""Model -> the folders with its requests."""


def prepare_inputs(work: Path, photos: Path, models: dict[str, Path], *, with_encoder: bool) -> None:
    """Make what the folder lacks."""
    if not (work / "tls.pem").exists():
        write_pictures(work, photos)
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=servers -days 3650 -keyout -"
        (work / "tls.pem").write_bytes(subprocess.run(command.split(), capture_output=True, check=True).stdout)
    for name, file in models.items():
        if not (work / f"{name}.json").exists():
            shutil.copy(file, work / f"{name}.onnx")
            add_model(work, name)
    if with_encoder and not (work / "encoder.json").exists():
        write_encoder(work / "encoder.onnx")
        write_sequences(work / "sequences")
        add_model(work, "encoder")


def write_pictures(work: Path, photos: Path) -> None:
    """The folders share photographs only if there are too few."""
    files = find_all_pictures(photos)
    random.Random(0).shuffle(files)
    for folder, (count, side, quality) in PICTURES.items():
        (work / folder).mkdir(parents=True, exist_ok=True)
        for index, file in enumerate(files[:count]):
            with Image.open(file) as photo:
                photo.convert("RGB").resize((side, side), Image.Resampling.LANCZOS).save(work / folder / f"{index}.jpg", quality=quality)
        files = files[count:] + files[:count]


def add_model(work: Path, name: str) -> None:
    """Give a model to drlctl and to the rivals.  The detector keeps only the pictures in which it finds something."""
    file = work / f"{name}.onnx"
    command = f"-m drlctl models add {name}.onnx --name {name} {OPTIONS[name]}"
    subprocess.run([sys.executable, *command.split()], cwd=work, env=make_environment(work / "first"), stdout=sys.stderr, check=True)
    model = load_model(file)
    answers = {f"{folder}/{path.name}": model.answer(path.read_bytes()) for folder in FOLDERS[name] for path in (work / folder).iterdir()}
    for path, answer in answers.items():
        if not any(answer.values()):
            (work / path).unlink()
    if name == "classifier":
        feeds = (model.prepare(Image.open(path)) for path in sorted((work / "examples").iterdir())[:32])
        quantization.quantize_static(
            file,
            work / f"{name}-int8.onnx",
            SimpleNamespace(get_next=lambda: next(feeds, None)),
            per_channel=True,
            reduce_range=True,
            activation_type=quantization.QuantType.QUInt8,
            extra_options={"CalibMovingAverage": True},
        )
    (work / f"{name}.json").write_text(json.dumps(answers))


def count_probes(work: Path, name: str) -> float:
    """The time of a model for a small picture, in probes (quotas.py).  The folder keeps it, so that all runs have the same speeds."""
    kept = work / f"{name}.probes"
    if not kept.exists():
        model = PlainModel(work / f"{name}.onnx")
        picture = (work / "small" / "0.jpg").read_bytes()
        timer = timeit.Timer(lambda: model.answer(picture), timer=time.thread_time)
        kept.write_text(str(median(timer.timeit(1) / time_probe() for _ in range(100))))
    return float(kept.read_text())
