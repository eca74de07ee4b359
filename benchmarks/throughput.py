"""Requests per second of an edge node, relative to ONNX Runtime with the same batch size.

    python -m benchmarks.throughput [MODEL ...]

`live`: a client in this process keeps `WINDOW` batches in flight, and the node forms batches of the waiting requests, without emulation.
`direct`: this process calls `InferenceSession.run` in a loop.  Every round measures both, and figures are medians over rounds.  `batch`
is the mean batch size that the node formed.

The client and the node share the host's cores.  With few cores the ratio depends on the host, so processor time per request is
printed, too: of ONNX Runtime, of the node with all its threads, and of the client.
"""

from __future__ import annotations

import itertools
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import onnxruntime as ort
import psutil
from safetensors.numpy import load_file

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import load_manifest, segment_key
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.messages import Decision, Result, Work
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.launch import launch_node
from drlctl.runtime.topology import TierConfig, Topology
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context, Poller

SIZES = (1, 2, 4, 8, 16)
WINDOW = 3
ROUNDS, ROUND_S = 5, 0.5
"""Approximate duration of each of the two measurements in a round."""
MIN_BATCHES = 8
MODELS = ("digits-cnn", "alexnet", "resnet", "mobilenet")


class Client:
    """Sends requests to a node and keeps a fixed number of them in flight."""

    def __init__(self, session: Session, decision: Decision, images: np.ndarray) -> None:
        self._session, self._decision, self._images = session, decision, images
        self._ids = itertools.count(1)
        self._poller = Poller([session.dealer])
        self.batches: list[int] = []

    def requests_per_s(self, num_requests: int, ahead: int) -> float:
        """Send the requests with `ahead` of them in flight, and return the rate of answers."""
        started_at_s = time.perf_counter()
        num_sent = num_done = 0
        while num_done < num_requests:
            while num_sent < num_requests and num_sent - num_done < ahead:
                self._send(num_sent)
                num_sent += 1
            frames = self._session.dealer.recv()
            if frames is None:
                self._poller.wait(1.0)
                continue
            message, _ = from_frames(frames)
            if isinstance(message, Result):
                self.batches.append(message.spans[0].batch)
                num_done += 1
        return num_requests / (time.perf_counter() - started_at_s)

    def _send(self, number: int) -> None:
        work = Work(request_id=next(self._ids), decision=self._decision, stage=0, budget_s=60.0)
        frames = to_frames(work, [self._images[number % len(self._images)]])
        while not self._session.dealer.send(frames):
            self._poller.wait(0.001)


def direct_session(directory: Path, variant: str) -> ort.InferenceSession:
    """A session for the whole model with the options of a node's engine."""
    manifest = load_manifest(directory)
    info = manifest.variants[variant]
    file = info.segments[segment_key(0, manifest.num_stages, len(manifest.exit_ends) - 1)]
    arrays = load_file(directory / info.weights.path) if info.weights is not None else {}
    options = ort.SessionOptions()
    options.intra_op_num_threads = options.inter_op_num_threads = 1
    options.add_external_initializers(list(file.weights), [ort.OrtValue.ortvalue_from_numpy(arrays[name]) for name in file.weights])
    return ort.InferenceSession((directory / file.path).read_bytes(), options, providers=["CPUExecutionProvider"])


def direct_per_s(session: ort.InferenceSession, batch: np.ndarray, num_requests: int) -> float:
    feed = {session.get_inputs()[0].name: batch}
    started_at_s = time.perf_counter()
    for _ in range(num_requests // len(batch)):
        session.run(None, feed)
    return num_requests / (time.perf_counter() - started_at_s)


def round_requests(per_s: float, size: int) -> int:
    """Number of requests in as many whole batches as take about `ROUND_S` at this rate."""
    return size * max(MIN_BATCHES, round(ROUND_S * per_s / size))


class Processors:
    """Processor time of this process and of a node."""

    def __init__(self, pid: int) -> None:
        self._node = psutil.Process(pid)

    def read(self) -> np.ndarray:
        """Seconds, [this process, the node]."""
        times = self._node.cpu_times()
        return np.array([time.process_time(), times.user + times.system])


def measure(directory: Path, variant: str, size: int, context: Context) -> tuple[np.ndarray, float]:
    """Medians of [live per s, direct per s, their ratio, processor us of direct, node, client], and the node's mean batch size."""
    manifest = load_manifest(directory)
    end, exit = manifest.num_stages, len(manifest.exit_ends) - 1
    decision = Decision(model=manifest.model, variant=variant, cuts=(0, end), exit=exit)
    images = load_examples(directory, "test").array
    direct, batch = direct_session(directory, variant), np.concatenate(list(images[:size]))
    topology = Topology(edge=TierConfig(cores=1, batching=BatchingConfig(max_batch=size)))
    config = NodeConfig(name="edge", tier="edge", model_dirs=(str(directory),), topology=topology, exit_with_parent=True)
    with tempfile.TemporaryDirectory() as folder:
        process = launch_node(config, Path(folder))
        try:
            with Session(context, str(process.ready["address"])) as session:
                session.status()
                client, processors = Client(session, decision, images), Processors(process.pid)
                direct_per_s(direct, batch, MIN_BATCHES * size)
                number = round_requests(direct_per_s(direct, batch, MIN_BATCHES * size), size)
                client.requests_per_s(number, WINDOW * size)
                client.batches.clear()
                rounds = []
                for _ in range(ROUNDS):
                    marks = [processors.read()]
                    live = client.requests_per_s(number, WINDOW * size)
                    marks.append(processors.read())
                    alone = direct_per_s(direct, batch, number)
                    marks.append(processors.read())
                    served, ran = np.diff(marks, axis=0) / number * 1e6
                    rounds.append([live, alone, live / alone, ran[0], served[1], served[0]])
        finally:
            process.stop()
    return np.median(rounds, axis=0), statistics.mean(client.batches)


def main(models: tuple[str, ...] = MODELS) -> None:
    print(f"Requests per second of an edge node / of ONNX Runtime, {WINDOW} batches in flight, one inference thread")
    print(f"Load average before the benchmark: {os.getloadavg()[0]:.1f} on {os.cpu_count()} processors")
    print(f"{'':<41}{'requests per s':>33}{'processor us per request':>33}")
    names = ("live", "direct", "ratio", "direct", "node", "client")
    print(f"{'model':<13}{'variant':<10}{'max_batch':>10}{'batch':>8}" + "".join(f"{name:>11}" for name in names))
    with Context() as context:
        for model in models:
            directory = ensure_model(model)
            for variant, size in itertools.product(load_manifest(directory).variants, SIZES):
                row, batch = measure(directory, variant, size, context)
                cells = "".join(f"{value:>11.2f}" if index == 2 else f"{value:>11.0f}" for index, value in enumerate(row))
                print(f"{model:<13}{variant:<10}{size:>10}{batch:>8.1f}{cells}", flush=True)


if __name__ == "__main__":
    main(tuple(sys.argv[1:]) or MODELS)
