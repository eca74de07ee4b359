"""Throughput, latency and memory of a node beside ONNX Runtime, MLServer, KServe and LitServe.

    python -m benchmarks.performance.peers MODEL.onnx IMAGES
        [--mlserver PYTHON] [--kserve PYTHON] [--litserve PYTHON]

MODEL.onnx takes float32 [1, 3, 224, 224] with ImageNet's normalisation, and returns 1,000 logits.
IMAGES is a folder of JPEG files. Each PYTHON is that of an environment with the server, onnxruntime
and pillow. MLServer and KServe also need tritonclient[grpc], and LitServe python-multipart.

A request is the same in every row: the content of a file goes in, and the logits come back. The
application is a process of its own.

    onnxruntime    in the application's process, with one thread for each caller
    socket         the limit for any server: a file on a bare socket, without protocol, checks,
                   queue or deadline
    uvicorn        the limit for a server in Python with HTTP: the same with uvicorn
    drlctl         `drlctl.Client`, and the device of a site
    drlctl-http    the Open Inference Protocol with binary tensors, and the device of a site
    drlctl-edge    the device passes the file to an edge node on the same cores
    mlserver, kserve   gRPC; they compute in threads, so that they use all cores
    litserve       HTTP, with a worker process for each core

Throughput is that of two callers for each core, and latency the median of a single caller. Each is
divided by that of ONNX Runtime just before and after. Rows take turns, and the others are stopped
meanwhile. Intervals are 95 % intervals of the mean over the rounds.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from scipy import stats

from benchmarks.tables import Interval, Recorder
from drlctl.operate.founding import prepare_node, prepare_site
from drlctl.releases.publishing import publish
from drlctl.runtime.host.launcher import THREAD_VARIABLES
from drlctl.runtime.host.limits import count_usable_cores
from drlctl.runtime.messages import Tier
from drlctl.site.machine import NodeOptions

PROGRAMS = str(Path(__file__).with_name("peer_programs.py"))
DRLCTL = (sys.executable, "-m", "drlctl")
PEERS = ("mlserver", "kserve", "litserve")
OWN_ROWS = ("drlctl", "drlctl-http", "drlctl-edge")
FIRST_PORT = 22100
LARGEST_DIFFERENCE = 1e-3
"""Of a logit to that of ONNX Runtime."""


class Row:
    """The servers and the application of one row."""

    def __init__(self, name: str, python: str, port: int, model_dir: str, stack: ExitStack) -> None:
        self.name = name
        self._stack = stack
        # The stack closes it.
        self._log = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        self._servers = [
            self._start(*command) for command in _servers(name, python, port, model_dir)
        ]
        self._application = self._start(
            python, PROGRAMS, "ask", name, str(port), stdout=subprocess.PIPE
        )
        self.logits = np.array(self._read())
        self._signal(signal.SIGSTOP)

    def _start(self, *command: str, stdout: Any = None) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=stdout or self._log,
            stderr=self._log,
            process_group=0,
        )
        self._stack.enter_context(process)
        self._stack.callback(_signal_group, process, signal.SIGKILL)
        return process

    def _signal(self, number: int) -> None:
        for server in self._servers:
            _signal_group(server, number)

    def _read(self) -> Any:
        assert self._application.stdout is not None
        if not (line := self._application.stdout.readline()):
            self._log.seek(0)
            sys.exit(f"{self.name} has failed: {self._log.read()[-2000:].decode(errors='replace')}")
        return json.loads(line)

    def measure(self, duration_s: float) -> tuple[float, float]:
        """Requests per second of several callers, and the median seconds of one."""
        assert self._application.stdin is not None
        self._signal(signal.SIGCONT)
        self._application.stdin.write(
            f"{2 * count_usable_cores()} {duration_s}\n1 {duration_s / 2}\n".encode()
        )
        self._application.stdin.flush()
        several, one = self._read(), self._read()
        self._signal(signal.SIGSTOP)
        if errors := several["errors"] + one["errors"]:
            sys.exit(f"{self.name}: {len(errors)} requests have failed, the first with {errors[0]}")
        return several["per_s"], one["median_s"]

    def memory_bytes(self) -> int:
        """The memory (PSS) of the first server with its child processes.

        Without a server, it is that of the application.
        """
        process = psutil.Process((self._servers or [self._application])[0].pid)
        return sum(
            each.memory_full_info().pss for each in (process, *process.children(recursive=True))
        )


def _signal_group(process: subprocess.Popen[bytes], number: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, number)


def _servers(name: str, python: str, port: int, model_dir: str) -> list[tuple[str, ...]]:
    """The commands of a row's servers, the one that computes first.

    A row of drlctl is a new site.
    """
    if name == "onnxruntime":
        return []
    if name not in OWN_ROWS:
        return [(python, PROGRAMS, "serve", name, str(port))]

    here, other, controller = (f"tcp://127.0.0.1:{port + offset}" for offset in range(3))
    site = Path(os.environ["DRLCTL_MODELS"], ".sites", name)
    prepare_site(site, controller, "127.0.0.1:0")
    publish(site, [Path(model_dir)])
    machines: dict[Tier, NodeOptions] = {"device": NodeOptions(listen=here, http="")}
    if name == "drlctl-http":
        machines = {"device": NodeOptions(listen=other, http=f"127.0.0.1:{port}")}
    if name == "drlctl-edge":
        machines = {"edge": NodeOptions(listen=other), **machines}

    for tier, options in machines.items():
        prepare_node(site, tier, tier, options, tier)
    return [
        *((*DRLCTL, "join", "--folder", str(site / tier)) for tier in machines),
        (*DRLCTL, "serve", "--site", str(site)),
    ]


def add_model(model: Path, images: Path) -> str:
    """The folder of the model, with the preprocessing of the other rows."""
    options = (
        "--samples",
        str(images),
        "--variants",
        "fp32",
        "--preprocess",
        "imagenet",
        "--fit",
        "stretch",
        "--name",
        "bench",
    )
    subprocess.run(
        [*DRLCTL, "models", "add", str(model), *options], check=True, capture_output=True
    )
    return json.loads(subprocess.check_output([*DRLCTL, "models", "show", "bench", "--json"]))[
        "directory"
    ]


def with_interval(ratios: np.ndarray) -> Interval:
    low, high = stats.t.interval(0.95, len(ratios) - 1, ratios.mean(), stats.sem(ratios))
    return Interval(ratios.mean(), low, high)


def compare(floor: Row, rows: list[Row], num_rounds: int, duration_s: float) -> None:
    recorder = Recorder()
    ratios = np.empty((len(rows), num_rounds, 2))
    floors = [floor.measure(duration_s)]
    for turn in range(num_rounds):
        for index, row in enumerate(rows):
            measured = row.measure(duration_s)
            floors.append(floor.measure(duration_s))
            ratios[index, turn] = measured / np.mean(floors[-2:], axis=0)

    per_s, median_s = np.median(floors, axis=0)
    table = recorder.start_table(
        "peers",
        f"Relative to ONNX Runtime alone ({per_s:.0f} requests/s on all cores, and"
        f" {median_s * 1e3:.1f} ms on one), with 95 % intervals",
        {"server": "", "throughput": ".2f", "median latency": ".2f", "memory MB": ".0f"},
    )
    for row, own in zip(rows, ratios, strict=True):
        throughput, latency = map(with_interval, own.T)
        table.add(row.name, throughput, latency, row.memory_bytes() / 1e6)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("model", type=Path)
    parser.add_argument("images", type=Path)
    for peer in PEERS:
        parser.add_argument(f"--{peer}", metavar="PYTHON")

    parser.add_argument(
        "--only", nargs="+", choices=OWN_ROWS, default=OWN_ROWS, help="rows of drlctl"
    )
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="of each measurement of throughput"
    )
    given = parser.parse_args()
    pythons = dict.fromkeys(("onnxruntime", "socket", "uvicorn", *given.only), sys.executable) | {
        peer: getattr(given, peer) for peer in PEERS
    }
    with ExitStack() as stack:
        os.environ["DRLCTL_MODELS"] = stack.enter_context(tempfile.TemporaryDirectory())
        os.environ.update(
            dict.fromkeys(THREAD_VARIABLES, "1"),
            BENCH_MODEL=str(given.model),
            BENCH_IMAGES=str(given.images),
        )
        model_dir = add_model(given.model, given.images)
        chosen = [(name, python) for name, python in pythons.items() if python]
        floor, *rows = (
            Row(name, python, FIRST_PORT + 3 * index, model_dir, stack)
            for index, (name, python) in enumerate(chosen)
        )
        for row in rows:
            if (difference := np.abs(row.logits - floor.logits).max()) > LARGEST_DIFFERENCE:
                sys.exit(
                    f"the logits of {row.name} differ from those of ONNX Runtime by"
                    f" {difference:.3g}"
                )
        compare(floor, rows, given.rounds, given.seconds)


if __name__ == "__main__":
    main()
