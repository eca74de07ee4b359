"""The bytes of exact requests through each interface, on an uplink that the kernel limits.

Needs Linux.

    python -m benchmarks.performance.forms PHOTOS SOUNDS

PHOTOS is a folder of JPEG files, whose mosaics stand for large photographs, and SOUNDS one of WAV
files with one channel of 16 bits, which are joined. The three networks have random weights. Device,
edge and cloud are hosts with keys (namespaces.py), and the device is emulated to be slower.

The first table has the policy `edge-only`, so that every request crosses the link. It counts what
the device's interface sends and receives, with all headers, acknowledgements, heartbeats and
reports. The quietest of three requests counts, and of the sound there is only one. The second table
has the latency of the large photograph. Each response is compared with ONNX Runtime's, bit for bit.
"""

from __future__ import annotations

import argparse
import io
import itertools
import json
import os
import signal
import statistics
import sys
import tempfile
import time
import urllib.request
import wave
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import onnx
import onnxruntime as ort
import psutil
from PIL import Image

import drlctl
from benchmarks.network.namespaces import PORTS, Network, Site, become_device
from benchmarks.tables import Recorder
from drlctl.operate.founding import issue_token
from drlctl.operate.publishing import publish
from drlctl.runtime.models.build import ensure_model

MBIT_PER_S = 2
SLOWDOWN = 4
SITE_CONFIG = f"""name = "forms"
model = "classifier"
workload.deadline_s = 50.0
topology.device.slowdown = {SLOWDOWN}
"""
ADDRESS = "127.0.0.1:8000"
HTTP, JSON, CLIENT, SESSION = "HTTP", "HTTP, JSON", "`Client`", "`InferenceSession`"
RATE_HZ, SOUND_S = 16_000, 120
TILE = 256
REPEATS = 3
PATIENCE_S = 120.0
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


# ---------------------------------------------------------------- models and inputs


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


def add_models() -> list[Path]:
    """Add the networks. The classifier takes 19 billion multiplications."""
    pooled = "mean = GlobalAveragePool(last) logits = Flatten(mean)"
    enlarged = (
        "scales = Constant<value = float[4] {1, 1, 8, 8}>()"
        ' logits = Resize<mode="linear">(last, , scales)'
    )
    trunk = [(64, 7, 2), (256, 3, 2), *[(256, 3, 1)] * 9, (100, 1, 1)]
    write_network("classifier", (1, 3, 224, 224), trunk, pooled)
    trunk = [(32, 3, 2), (64, 3, 2), (128, 3, 2), (21, 1, 1)]
    write_network("segmenter", (1, 3, 512, 512), trunk, enlarged)
    write_network("listener", (1, 1, "samples"), [(16, 9, 4), (32, 9, 4), (10, 9, 4)], pooled)
    return [
        ensure_model(drlctl.add_model(f"{name}.onnx", variants=["fp32"], **settings))
        for name, settings in MODELS.items()
    ]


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


# ---------------------------------------------------------------- interfaces


def post(case: Case, *, as_json: bool = False) -> np.ndarray:
    """Send a file as the body, or a tensor by the Open Inference Protocol."""
    headers = {}
    if isinstance(case.data, bytes):
        body = case.data
    else:
        given: dict[str, object] = {"name": "x", "shape": case.data.shape, "datatype": "FP32"}
        binary = b"" if as_json else case.data.tobytes()
        if as_json:
            given["data"] = case.data.reshape(-1).tolist()
        else:
            given["parameters"] = {"binary_data_size": len(binary)}
        text = json.dumps({"inputs": [given]}).encode()
        body, headers = text + binary, {"Inference-Header-Content-Length": str(len(text))}

    query = "" if case.model == "segmenter" else "?tensors=true"
    url = f"http://{ADDRESS}/v2/models/{case.model}/infer{query}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(url, body, headers)) as response:
        (output,) = json.load(response)["outputs"]
    dtype = np.uint8 if output["datatype"] == "UINT8" else np.float32
    return np.array(output["data"], dtype).reshape(output["shape"])


def infer(client: drlctl.Client, case: Case) -> np.ndarray:
    (output,) = client.infer(case.data, model=case.model).tensors.values()
    return output


def open_session(case: Case) -> Callable[[], np.ndarray]:
    """A session's `run`, after the calls that it computes itself to measure and to verify."""
    session = drlctl.InferenceSession(f"{case.model}.onnx")

    def run() -> np.ndarray:
        return np.asarray(session.run(None, {"x": case.tensor})[0])

    wait_until(lambda: run() is not None and session.computed_on == "edge")
    return run


def open_interface(name: str, client: drlctl.Client, case: Case) -> Callable[[], np.ndarray]:
    """A function that sends the request, and returns its output."""
    if name == SESSION:
        return open_session(case)
    if name == CLIENT:
        return partial(infer, client, case)
    return partial(post, case, as_json=name == JSON)


# ---------------------------------------------------------------- measuring


def wait_until(condition: Callable[[], bool]) -> None:
    until_s = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > until_s:
            sys.exit(f"error: the site was not ready within {PATIENCE_S:g} s")
        time.sleep(0.2)


def release(site: Site, model_dirs: Sequence[Path], policy: str) -> None:
    """Give all models a policy, and wait until the device uses it, and its edge has the models."""
    specs = dict.fromkeys(MODELS, policy)
    wanted, _ = publish(site.folder, model_dirs, mode="direct", policy_specs=specs, force=True)

    def is_in_use() -> bool:
        status = session.status()
        has_speeds = [len(node.speeds) == len(MODELS) for node in status.telemetry]
        return status.release.present == wanted.number and has_speeds == [True] * 3

    with site.client() as session:
        wait_until(is_in_use)


def count_link_bytes() -> np.ndarray:
    counters = psutil.net_io_counters(pernic=True)["far"]
    return np.array([counters.bytes_sent, counters.bytes_recv])


def count_request(send: Callable[[], np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """The output of a request, and the bytes up and down while it has lasted."""
    before = count_link_bytes()
    return send(), count_link_bytes() - before


def measure_bytes(recorder: Recorder, client: drlctl.Client, cases: Sequence[Case]) -> None:
    table = recorder.start_table(
        "forms",
        f"kB on a link of {MBIT_PER_S} Mbit/s for one exact request with `edge-only`, as the kernel"
        " counts them",
        {"request": "", "interface": "", "as given": ".0f", "up": ".0f", "down": ".0f"}
        | {"reference": ".0f", "up and down, times the reference": ".2f", "equal to the bit": ""},
    )
    for case in cases:
        repeats = 1 if case.model == "listener" else REPEATS
        expected = compute_expected(case)
        given_bytes = len(case.data) if isinstance(case.data, bytes) else case.data.nbytes
        reference_bytes = case.reference_bytes + expected.nbytes
        for interface in case.interfaces:
            send = open_interface(interface, client, case)
            runs = [count_request(send) for _ in range(repeats)]
            is_equal = all(output.tobytes() == expected.tobytes() for output, _ in runs)
            up, down = min((counted for _, counted in runs), key=sum).tolist()
            sizes_kb = (each / 1e3 for each in (given_bytes, up, down, reference_bytes))
            ratio = (up + down) / reference_bytes
            table.add(case.name, interface, *sizes_kb, ratio, "yes" if is_equal else "no")


def measure_latency(recorder: Recorder, client: drlctl.Client, case: Case) -> None:
    table = recorder.start_table(
        "forms-latency",
        f"The {case.name} over {MBIT_PER_S} Mbit/s, with a device that is emulated to be"
        f" {SLOWDOWN} times as slow as its servers; medians of {REPEATS} requests",
        {"who decides": "", "decisions": "", "seconds": ".2f", "times as fast as the file": ".1f"},
    )
    end = client.describe(case.model).num_stages
    expected = compute_expected(case)
    ways = {
        "the client: send the file": f"fp32 x0 d0-e{end}",
        "the client: compute on the device": f"fp32 x0 d{end}-e{end}",
        "the pretrained policy": "",
    }
    medians_s = []
    for who, decision in ways.items():
        send = partial(client.infer, case.data, model=case.model, decision=decision)
        responses = [send() for _ in range(REPEATS)]
        assert all(each.tensors["logits"].tobytes() == expected.tobytes() for each in responses)
        taken = {
            f"`{each.outcome.decision.label()}`" for each in responses if each.outcome.decision
        }
        medians_s.append(statistics.median(each.outcome.latency_s for each in responses))
        table.add(who, ", ".join(sorted(taken)), medians_s[-1], medians_s[0] / medians_s[-1])


def start_site(stack: ExitStack, work: Path, model_dirs: Sequence[Path]) -> Site:
    site = Site(Network(stack), work, model_dirs[0], SITE_CONFIG)
    site.network.set_link(MBIT_PER_S)
    site.start_controller()
    site.start_node("cloud")
    site.start_node("edge")
    token, *_ = issue_token(site.folder, "device", 3600.0)
    listen = f"tcp://{site.network.everywhere}:{PORTS['device']}"
    options = ("--folder", "device", "--name", "device", "--listen", listen, "--http", ADDRESS)
    site.start("device", "device", "join", token, *options)
    os.environ["DRLCTL_MACHINE"] = str(work / "device")  # for clients and sessions
    return site


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("photos", type=Path)
    parser.add_argument("sounds", type=Path)
    parser.add_argument(
        "--tables", nargs="+", choices=("bytes", "latency"), default=("bytes", "latency")
    )
    given = parser.parse_args()
    photos, sounds = sorted(given.photos.rglob("*.jpg")), sorted(given.sounds.rglob("*.wav"))
    if not photos or not sounds:
        parser.error(f"expected .jpg files in {given.photos}, and .wav files in {given.sounds}")

    become_device()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    recorder = Recorder()
    cases = list_cases(photos, sounds)
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        os.chdir(work)
        for name in [name for name in os.environ if name.startswith(("XDG_", "DRLCTL_"))]:
            del os.environ[name]
        os.environ.update(HOME=str(work), DRLCTL_CACHE=str(work / "cache"))
        model_dirs = add_models()
        site = start_site(stack, work, model_dirs)
        client = stack.enter_context(drlctl.Client())
        if "bytes" in given.tables:
            release(site, model_dirs, "edge-only")
            measure_bytes(recorder, client, cases)
        if "latency" in given.tables:
            release(site, model_dirs, "")
            measure_latency(recorder, client, cases[0])


if __name__ == "__main__":
    main()
