"""Six speakers as six clients, each a device of a site; and beside that Flower on the same job.

    python -m benchmarks.federated.fit_speakers RECORDINGS [--flower PYTHON]

RECORDINGS has the files DIGIT_SPEAKER_INDEX.wav of the Free Spoken Digit Dataset. Each speaker
holds back the indices 0 to 4, its test set. PYTHON has flwr, torch and scipy. Both systems start
from the same weights, and take one epoch of AdamW per round. Time is from the start of the first
process to the file with the weights. Bytes are those of the loopback interface of a network
namespace. Memory is the peak of the sum of all processes' PSS. CPU time is that of all processes; a
busy host changes it less than the time. Plain PyTorch measures the accuracy of both results.
"""

from __future__ import annotations

import argparse
import compileall
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil

import drlctl
from benchmarks.network.namespaces import become_device
from benchmarks.tables import Recorder

HERE = Path(__file__).parent
FACTORY = "speech_network:Listener"
DRLCTL = (sys.executable, "-m", "drlctl")
NUM_HELD_BACK = 5
SAMPLE_S = 0.5

Start = Callable[..., subprocess.Popen[bytes]]


class Cost(NamedTuple):
    seconds: float
    cpu_s: float
    sent_bytes: int
    memory_bytes: int


def arrange(recordings: Path, work: Path) -> list[Path]:
    """A folder for each speaker: PART/DIGIT/FILE."""
    for file in recordings.rglob("*.wav"):
        digit, speaker, index = file.stem.split("_")
        folder = (
            work
            / "speakers"
            / speaker
            / ("test" if int(index) < NUM_HELD_BACK else "train")
            / digit
        )
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, folder)
    return sorted((work / "speakers").iterdir())


@contextmanager
def processes(work: Path) -> Iterator[Start]:
    """A function that starts a process, which ends with the block."""
    with ExitStack() as stack, (work / "log").open("ab") as log:

        def start(*command: object) -> subprocess.Popen[bytes]:
            process = stack.enter_context(
                subprocess.Popen(
                    list(map(str, command)), cwd=work, stdout=subprocess.PIPE, stderr=log
                )
            )
            stack.callback(process.kill)
            return process

        yield start


def finish(process: subprocess.Popen[bytes]) -> str:
    text = process.communicate()[0].decode()
    if process.returncode:
        sys.exit(f"{process.args!r} has failed; see the log")
    return text


def measure(run: Callable[[Start], None], result: Path, work: Path) -> Cost:
    """The cost of a run until it has written `result`."""
    peak_bytes = sent_bytes = 0
    cpu_s: dict[int, float] = {}
    ended = threading.Event()

    def watch() -> None:
        nonlocal peak_bytes, sent_bytes
        while not result.exists() and not ended.wait(SAMPLE_S):
            with suppress(psutil.NoSuchProcess):  # the next sample counts
                children = psutil.Process().children(recursive=True)
                cpu_s.update({one.pid: sum(one.cpu_times()[:2]) for one in children})
                peak_bytes = max(peak_bytes, sum(one.memory_full_info().pss for one in children))
        sent_bytes = psutil.net_io_counters(pernic=True)["lo"].bytes_sent - before_bytes

    before_bytes = psutil.net_io_counters(pernic=True)["lo"].bytes_sent
    began_s = time.time()
    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        with processes(work) as start:
            run(start)
    finally:
        ended.set()
        watcher.join()
    return Cost(result.stat().st_mtime - began_s, sum(cpu_s.values()), sent_bytes, peak_bytes)


def fit_on_site(
    start: Start, model: str, factory: str, folders: list[Path], options: Sequence[object]
) -> str:
    """Start a site with a device for each folder, and return what `drlctl fit` prints."""
    site = ("--site", f"site-{model}")

    def await_line(process: subprocess.Popen[bytes], text: bytes) -> None:
        assert process.stdout is not None
        assert any(text in line for line in process.stdout), (
            "a machine has not started; see the log"
        )

    await_line(
        start(*DRLCTL, "init", model, *site, "--listen", "tcp://127.0.0.1:7003"), b"drlctl join"
    )
    token = finish(start(*DRLCTL, "token", "new", "device", "--uses", len(folders), *site))
    devices = []
    for number, folder in enumerate(folders):
        machine = ("env", f"DRLCTL_MACHINE={folder.name}-{model}", f"CLIENT={number}")
        data = ("--name", folder.name, "--data", f"{model}={folder}")
        training = ("--allow-network", factory, "--train-on", "cpu:1")
        listen = ("--listen", f"tcp://127.0.0.1:{7200 + number}")
        http = ("--http", f"127.0.0.1:{8100 + number}")
        join = (*DRLCTL, "join", token.split()[2])
        devices.append(start(*machine, *join, *data, *training, *listen, *http))
    for device in devices:
        await_line(device, b"ready")
    # Nor does Flower build.
    return finish(start(*DRLCTL, "fit", *site, "--name", model, "--no-build", *options))


def with_drlctl(speakers: list[Path], rounds: int, seed: int, start: Start) -> None:
    options = ("--rounds", rounds, "--seed", seed)
    print(fit_on_site(start, f"listener-{seed}", FACTORY, speakers, options))


def with_flower(python: Path, speakers: list[Path], rounds: int, seed: int, start: Start) -> None:
    program = (python, HERE / "flower_job.py")
    server = start(
        *program,
        "server",
        len(speakers),
        rounds,
        f"first-{seed}.safetensors",
        f"flower-{seed}.safetensors",
    )
    for number, folder in enumerate(speakers):
        start(*program, "client", folder, 1000 * seed + number)
    finish(server)


def isolate() -> Path:
    """Move into a network namespace, and return a new working folder with the networks' code."""
    become_device()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    work = Path(tempfile.mkdtemp(prefix="drlctl-federated-"))
    print(f"data, runs and log: {work}")
    os.environ |= {
        "DRLCTL_MODELS": str(work / "models"),
        "DRLCTL_CACHE": str(work / "cache"),
        "FLWR_TELEMETRY_ENABLED": "0",
    }
    shutil.copy(HERE / "speech_network.py", work)
    (work / "digits.txt").write_text("\n".join("0123456789"))
    return work


def add_model(start: Start, name: str, factory: str, weights_file: str) -> None:
    sound = ("--input", "1x8000", "--sampling-rate", 8000, "--classes", "digits.txt")
    named = ("--weights", weights_file, "--name", name)
    finish(start(*DRLCTL, "models", "add", factory, *named, *sound))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("recordings", type=Path)
    parser.add_argument("--flower", type=Path, metavar="PYTHON")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    given = parser.parse_args()
    work = isolate()
    for folder in Path(drlctl.__file__).parent.iterdir():  # as pip has done for Flower
        compileall.compile_dir(folder, quiet=2) if folder.is_dir() else compileall.compile_file(
            folder, quiet=2
        )
    speakers = arrange(given.recordings, work)

    def plain(*arguments: object) -> str:
        with processes(work) as start:
            return finish(start(*arguments))

    table = Recorder().start_table(
        "fit-speakers",
        "One federated job, including the start of all processes",
        {"system": "", "seed": "", "accuracy": ".1%"}
        | dict.fromkeys(("seconds", "CPU seconds", "MB sent", "MB of memory"), ".0f"),
    )
    for seed in given.seeds:
        plain(sys.executable, HERE / "flower_job.py", "first", seed, f"first-{seed}.safetensors")
        with processes(work) as start:
            add_model(start, f"listener-{seed}", FACTORY, f"first-{seed}.safetensors")
        systems = {
            "drlctl": (
                partial(with_drlctl, speakers, given.rounds, seed),
                work / f"runs/listener-{seed}/weights.safetensors",
            )
        }
        if given.flower:
            systems["Flower"] = (
                partial(with_flower, given.flower, speakers, given.rounds, seed),
                work / f"flower-{seed}.safetensors",
            )
        for name, (run, result) in systems.items():
            cost = measure(run, result, work)
            accuracy = float(
                plain(sys.executable, HERE / "flower_job.py", "judge", result, *speakers)
            )
            figures = (cost.seconds, cost.cpu_s, cost.sent_bytes / 1e6, cost.memory_bytes / 1e6)
            table.add(name, seed, accuracy, *figures)


if __name__ == "__main__":
    main()
