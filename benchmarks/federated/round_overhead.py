"""The time of a federated round outside local training, with 10 million parameters, beside Flower.

    python -m benchmarks.federated.round_overhead [--flower PYTHON]

PYTHON has flwr, torch and scipy. All processes run on this host, in a network namespace. In each
round, a client scores the weights on its held-out examples and takes one step of SGD. Both systems
send float32 without compression. drlctl always encrypts and saves a checkpoint in each round.
Flower saves none, and runs with and without TLS.

Neither system times itself: a round lasts from one step of the first client to its next. The first
rounds are left out. The same time for local training, measured in plain PyTorch, is subtracted for
all systems. The last column compares each system's final weights with drlctl's.
"""

from __future__ import annotations

import argparse
import math
import os
import shutil
import statistics
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
from safetensors.numpy import load_file
from scipy.io import wavfile

from benchmarks.federated.fit_speakers import (
    HERE,
    Start,
    add_model,
    finish,
    fit_on_site,
    isolate,
    processes,
)
from benchmarks.tables import Recorder

FACTORY = "speech_network:WideListener"
FIRST = "first.safetensors"
PROGRAM = HERE / "flower_job.py"
WARM_UP_ROUNDS = 3
NUM_EXAMPLES = {"train": 32, "test": 10}


class Reading(NamedTuple):
    """Clocks and counters at a step of the first client, or their rise in a round."""

    wall_s: float
    cpu_s: float
    sent_bytes: float


def make_data(work: Path, num_clients: int) -> list[Path]:
    """A folder with noise for each client: PART/DIGIT/FILE."""
    random = np.random.default_rng(0)
    folders = [work / "clients" / f"client-{number}" for number in range(num_clients)]
    for folder in folders:
        for part, count in NUM_EXAMPLES.items():
            for index in range(count):
                file = folder / part / str(index % 10) / f"{index}.wav"
                file.parent.mkdir(parents=True, exist_ok=True)
                wavfile.write(file, 8000, random.integers(-9000, 9000, 8000, np.int16))
    return folders


def take_reading() -> Reading:
    wall_s = time.perf_counter()
    cpu_s = 0.0
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            cpu_s += sum(child.cpu_times()[:4])
    return Reading(wall_s, cpu_s, psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


def measure_round(run: Callable[[Start], object], work: Path, num_rounds: int) -> Reading:
    """The median of a job's last rounds."""
    readings = []
    with (work / "steps").open("r+b", buffering=0) as steps:

        def watch() -> None:
            while steps.read(1) == b".":
                readings.append(take_reading())

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            with processes(work) as start:
                run(start)
                for child in psutil.Process().children(recursive=True):
                    with suppress(psutil.NoSuchProcess):
                        child.kill()
        finally:
            (work / "steps").write_bytes(b"!")
            watcher.join()
    rises = np.diff(readings[-1 - num_rounds :], axis=0)
    return Reading(*np.median(rises, axis=0).tolist())


def with_drlctl(folders: list[Path], rounds: int, start: Start) -> None:
    options = ("--rounds", rounds, "--set", "fit.local.optimiser=sgd", "--learning-rate", 0.01)
    fit_on_site(start, "wide", FACTORY, folders, options)


def with_flower(
    command: tuple[object, ...], folders: list[Path], rounds: int, start: Start
) -> None:
    server = start("env", *command, "server", len(folders), rounds, FIRST, "flower.safetensors")
    for number, folder in enumerate(folders):
        start("env", f"CLIENT={number}", *command, "client", folder, number)
    finish(server)


def prepare(work: Path, folders: list[Path]) -> float:
    """Make the model, a certificate and the pipe. Returns the seconds of a client's training."""
    os.environ |= {"WIDE": "1", "STEPS": str(work / "steps")}
    os.mkfifo(work / "steps")
    with processes(work) as start:
        finish(start(sys.executable, PROGRAM, "first", 0, FIRST))
        add_model(start, "wide", FACTORY, FIRST)
        request = "openssl req -x509 -nodes -newkey rsa:2048 -keyout server.key -out server.crt"
        names = "-subj /CN=flower -addext subjectAltName=IP:127.0.0.1"
        finish(start(*request.split(), *names.split()))
        return float(finish(start(sys.executable, PROGRAM, "step", folders[0])))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--flower", type=Path, metavar="PYTHON")
    parser.add_argument("--clients", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=12, help="that are measured")
    parser.add_argument("--repeats", type=int, default=3, help="of which the median is shown")
    given = parser.parse_args()
    work = isolate()
    recorder = Recorder()
    folders = make_data(work, given.clients)
    step_s = prepare(work, folders)

    job = (folders, WARM_UP_ROUNDS + given.rounds + 1)
    systems = {"drlctl": (partial(with_drlctl, *job), work / "runs/wide/weights.safetensors")}
    if given.flower:
        for name, settings in {"Flower, TLS": [f"TLS={work}"], "Flower, unencrypted": []}.items():
            run = partial(with_flower, (*settings, given.flower, PROGRAM), *job)
            systems[name] = (run, work / "flower.safetensors")

    rounds: dict[str, list[Reading]] = {name: [] for name in systems}
    weights = {}
    for _ in range(given.repeats):
        for name, (run, result) in systems.items():
            rounds[name].append(measure_round(run, work, given.rounds))
            weights[name] = load_file(result)
            print(f"{name}: {rounds[name][-1]}")
        for used in (work / "runs", *work.glob("*-wide")):
            shutil.rmtree(used)

    num_turns = math.ceil(given.clients / len(os.sched_getaffinity(0)))
    table = recorder.start_table(
        "round-overhead",
        f"One round of FedAvg with 10 million parameters and {given.clients} clients on one host;"
        f" a client's local training takes {step_s * 1e3:.0f} ms",
        {"system": ""}
        | dict.fromkeys(("round, ms", "outside training, ms", "its CPU time, ms", "MB sent"), ".0f")
        | {"largest difference of a weight": ".0e"},
    )
    for name, readings in rounds.items():
        wall_s, cpu_s, sent_bytes = map(statistics.median, zip(*readings, strict=True))
        outside_s = (wall_s - num_turns * step_s, cpu_s - given.clients * step_s)
        apart = [np.abs(weights[name][key] - own).max() for key, own in weights["drlctl"].items()]
        times_ms = (1e3 * each for each in (wall_s, *outside_s))
        table.add(name, *times_ms, sent_bytes / 1e6, float(max(apart)))


if __name__ == "__main__":
    main()
