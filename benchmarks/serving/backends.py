"""Benchmark of a site whose edge computes on another program's server.

That server is killed, frozen, and started with other weights.

    python -m benchmarks.serving.backends CLASSIFIER.onnx IMAGES
        [--server kserve --python ITS/bin/python]

The device is EMULATED to need 0.25 s, and gets 3 requests a second with a deadline of 0.8 s. The
site's default policy decides. Each response is compared with that of the untouched file, which
takes float32 [1, 3, 224, 224].
"""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import numpy as np
import onnx
import onnxruntime as ort
import psutil
from PIL import Image

from benchmarks.tables import Recorder, Share, TableWriter
from drlctl import Client
from drlctl.runtime.errors import DrlctlError

DRLCTL = (sys.executable, "-m", "drlctl")
PORT, DEVICE = 18300, "tcp://127.0.0.1:7001"
RATE_PER_S, DEADLINE_S = 3, 0.8
Example = tuple[np.ndarray, np.ndarray]


def send_signal(process: subprocess.Popen[str], number: int) -> None:
    for member in [parent := psutil.Process(process.pid), *parent.children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            member.send_signal(number)


@contextmanager
def start(*command: object, stdout: int = subprocess.DEVNULL) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(list(map(str, command)), stdout=stdout, text=True) as process:
        try:
            yield process
        finally:
            send_signal(process, signal.SIGKILL)


def change_weights(file: Path, target: Path) -> Path:
    """A copy whose largest tensor differs by 5 %, as after some more training."""
    model = onnx.load(file)
    tensor = max(model.graph.initializer, key=lambda one: np.prod(one.dims))
    tensor.CopyFrom(
        onnx.numpy_helper.from_array(
            np.float32(1.05) * onnx.numpy_helper.to_array(tensor), tensor.name
        )
    )
    onnx.save(model, target)
    return target


def compute_examples(file: Path, folder: Path) -> Iterator[Example]:
    session = ort.InferenceSession(file)
    for path in sorted(folder.rglob("*.jpg"))[:20]:
        values = (
            np.asarray(Image.open(path).convert("RGB").resize((224, 224)), np.float32).transpose(
                2, 0, 1
            )[None]
            / 64
            - 2
        )
        yield values, session.run(None, {session.get_inputs()[0].name: values})[0]


def ask(client: Client, example: Example) -> tuple[bool, bool, bool, float]:
    """Whether the response was in time, was wrong, and came from the edge; and its latency."""
    began_at_s = time.monotonic()
    try:
        response = client.infer(example[0], deadline_s=DEADLINE_S)
    except DrlctlError:
        return False, False, False, DEADLINE_S

    took_s = time.monotonic() - began_at_s
    (values,) = response.tensors.values()
    return (
        took_s <= DEADLINE_S,
        not np.allclose(values, example[1], rtol=1e-3, atol=1e-3),
        response.computed_on == "edge",
        took_s,
    )


def play(
    phase: str, table: TableWriter, client: Client, examples: list[Example], duration_s: int
) -> None:
    with ThreadPoolExecutor(8) as pool:
        asked = []
        for example in itertools.islice(itertools.cycle(examples), RATE_PER_S * duration_s):
            asked.append(pool.submit(ask, client, example))
            time.sleep(1 / RATE_PER_S)

    on_time, wrong, on_edge, took_s = zip(*(future.result() for future in asked), strict=True)
    status = subprocess.run(
        [*DRLCTL, "status"], capture_output=True, text=True, check=False
    ).stdout.partition("\n\n")[0]
    median_ms = 1e3 * np.median(took_s)
    table.add(phase, Share(sum(on_time), len(asked)), sum(wrong), sum(on_edge), median_ms, status)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("model", type=Path)
    parser.add_argument("images", type=Path)
    parser.add_argument("--server", choices=("triton", "kserve", "mlserver"), default="triton")
    parser.add_argument("--python", default=sys.executable, help="of the server")
    parser.add_argument("--seconds", type=int, default=25, help="of each phase")
    given = parser.parse_args()
    recorder = Recorder()
    serving = (given.python, "-m", "benchmarks.serving.backend_servers", given.server)
    examples = list(compute_examples(given.model, given.images))
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        os.environ.update(
            {
                f"DRLCTL_{name}": f"{folder}/{name}"
                for name in ("SITE", "MACHINE", "MODELS", "CACHE")
            }
        )
        subprocess.run(
            [
                *DRLCTL,
                "models",
                "add",
                given.model,
                "--name",
                "net",
                "--variants",
                "fp32",
                "--preprocess",
                "imagenet",
            ],
            stdout=sys.stderr,
            check=True,
        )
        settings = (
            "--set=topology.device.full_model_s=0.25",
            f"--set=workload.deadline_s={DEADLINE_S}",
        )
        edge = stack.enter_context(
            start(
                *DRLCTL,
                "init",
                "net",
                f"--backend=http://127.0.0.1:{PORT}",
                *settings,
                stdout=subprocess.PIPE,
            )
        )
        token = next(
            line.split()[2] for line in edge.stdout or () if line.startswith("drlctl join ")
        )
        device = stack.enter_context(
            start(*DRLCTL, "join", token, "--name", "camera", stdout=subprocess.PIPE)
        )
        assert any("ready" in line for line in device.stdout or ()), "the device did not start"
        columns = ("server", "on time", "wrong", "from the edge", "median ms", "status at the end")
        table = recorder.start_table(
            "backends", "Requests while the backend fails", dict.fromkeys(columns, ".0f")
        )
        requests = (table, stack.enter_context(Client(DEVICE)), examples, given.seconds)
        with start(*serving, given.model, PORT) as server:
            play("starts", *requests)
            send_signal(server, signal.SIGSTOP)
            play("frozen", *requests)
            send_signal(server, signal.SIGCONT)
            play("thawed", *requests)

        play("killed", *requests)
        with start(*serving, change_weights(given.model, Path(folder, "other.onnx")), PORT):
            play("other weights", *requests)

        with start(*serving, given.model, PORT):
            for mark in Path(folder).rglob("quarantine-*"):  # the owner readmits the server
                mark.unlink()
            play("right weights", *requests)


if __name__ == "__main__":
    main()
