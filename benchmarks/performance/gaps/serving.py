"""The gaps of requests, cameras and neighbours."""

from __future__ import annotations

import io
import json
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec
import numpy as np
import onnxruntime as ort
from PIL import Image

import drlctl
from benchmarks.performance.forms.cases import JSON, MODELS, SESSION, Case, list_cases
from benchmarks.performance.forms.cases import add_models as add_case_models
from benchmarks.performance.forms.interfaces import open_interface
from benchmarks.performance.gaps.meter import (
    Gap,
    Job,
    measure_idle_share,
    measure_once_s,
    measure_s,
    run_site,
)
from benchmarks.serving.cameras.detector import Detector, fit_input, write_resized
from benchmarks.serving.cameras.footage import NUM_FRAMES, film, read_pixels
from benchmarks.serving.neighbours import live as neighbours
from benchmarks.serving.neighbours.cameras import Cameras

LIGHT_TRUNK = [(32, 3, 2), (64, 3, 2), (128, 3, 2), (256, 3, 2), (100, 1, 1)]
"""The classifier takes a few milliseconds, so that it does not hide the rest."""
NUM_BATCHED = 100
SHARING_S = 10.0


def _open_plain(model: str) -> ort.InferenceSession:
    options = ort.SessionOptions()
    options.intra_op_num_threads = 1
    return ort.InferenceSession(f"{model}.onnx", options)


def _read_image(file: bytes, side: int) -> np.ndarray:
    image = Image.open(io.BytesIO(file)).convert("RGB")
    pixels = image.resize((side, side), Image.Resampling.BILINEAR)
    return np.asarray(pixels).transpose(2, 0, 1)[None] / np.float32(255)


def _make_plain_job(case: Case, interface: str) -> Job:
    """Pillow decodes an image file, and JSON is written and read. Other inputs are ready."""
    session = _open_plain(case.model)

    def compute() -> object:
        tensor = case.tensor
        if isinstance(case.data, bytes) and tensor.ndim == 4:
            tensor = _read_image(case.data, tensor.shape[-1])
        if interface == JSON:
            values = msgspec.json.decode(json.dumps(tensor.reshape(-1).tolist()))
            tensor = np.array(values, np.float32).reshape(tensor.shape)
        (logits,) = session.run(None, {"x": tensor})
        return logits.argmax(1)

    return compute


def list_request_gaps(photos: Sequence[Path], sounds: Sequence[Path]) -> Iterator[Gap]:
    """Sessions are left out, because they do not offload to their own host."""
    add_case_models(LIGHT_TRUNK)
    cases = [each for each in list_cases(photos, sounds) if each.interfaces != (SESSION,)]
    plain_way = "the same in one process"
    with run_site(*MODELS), drlctl.Client() as client:
        idle_share = measure_idle_share()
        for case in cases:
            for interface in (each for each in case.interfaces if each != SESSION):
                plain_s = measure_s(_make_plain_job(case, interface), idle_share)
                cpu_s = measure_s(open_interface(interface, client, case), idle_share)
                yield Gap(f"{case.name}, by {interface}", cpu_s, plain_way, plain_s)

        files, session = photos[:NUM_BATCHED], _open_plain("classifier")

        def classify_all() -> None:
            for file in files:
                session.run(None, {"x": _read_image(file.read_bytes(), 224)})

        cpu_s = measure_s(partial(client.infer_batch, files, model="classifier"), idle_share)
        plain_s = measure_s(classify_all, idle_share)
        yield Gap("a file of `infer_batch`", cpu_s / len(files), plain_way, plain_s / len(files))


def list_camera_gaps(yolox: Path, clip: Path) -> Iterator[Gap]:
    footage, model = Path("footage.mp4"), Path("yolox.onnx")
    film(clip, footage)
    write_resized(yolox, model)
    detector = Detector(model)

    def detect_all() -> None:
        for pixels in read_pixels(footage):
            detector.detect(fit_input(pixels), (pixels.shape[1], pixels.shape[0]))

    def infer_all() -> None:
        for frame in drlctl.infer_video(footage):
            assert not frame.error, frame.error

    plain_s = measure_s(detect_all) / NUM_FRAMES
    with run_site(drlctl.add_model(model, boxes="yolox")):
        cpu_s = measure_s(infer_all, measure_idle_share()) / NUM_FRAMES
    yield Gap("a frame of `infer_video`, with YOLOX-nano", cpu_s, "PyAV and ONNX Runtime", plain_s)


def list_neighbour_gaps() -> Iterator[Gap]:
    """The heartbeats count here, because sharing adds to them."""
    cameras = Cameras(neighbours.DUTY, num_devices=len(neighbours.DEVICES), duration_s=SHARING_S)
    frames = cameras.draw_requests(seed=1)
    with tempfile.TemporaryDirectory() as root, closing(neighbours.Site(Path(root))) as site:
        neighbours.found_site(site)
        site.kill("server")
        play = partial(neighbours.play, site, frames)
        alone_s = measure_once_s(play) / len(frames)
        neighbours.start_sharing(site)
        sharing_s = measure_once_s(play) / len(frames)
    yield Gap("a request among three neighbours", sharing_s, "the same devices alone", alone_s)
