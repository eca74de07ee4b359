"""Benchmark of goals on a joined site with kernel links.

The kernel counts the bytes. It takes about ten minutes.

    python -m benchmarks.serving.live_goals CLASSIFIER.onnx IMAGES [--work FOLDER]

    quiet     a request every ten seconds, which the device answers itself
    budget    four requests a second on a slow device, which is killed once and gets a release; two
              periods
    shift     an SLO that only degraded responses meet, and then noisy images

The classifier needs ImageNet's preprocessing.
"""

from __future__ import annotations

import argparse
import io
import itertools
import json
import random
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import psutil
from PIL import Image

from benchmarks.network.namespaces import become_device
from benchmarks.serving.busy_site.machines import Machines
from benchmarks.serving.busy_site.systems import DrlctlSystem

DEVICE = "camera0"
PERIOD_S, BUDGET_BYTES = 90, 3e6
URL = "http://127.0.0.1:8000"


def count_bytes() -> int:
    counters = psutil.net_io_counters(pernic=True)["far"]
    return counters.bytes_sent + counters.bytes_recv


def ask(image: bytes) -> dict[str, Any]:
    """The response; empty if there is none."""
    try:
        with urllib.request.urlopen(f"{URL}/v2/models/net/infer", image, timeout=10) as reply:
            return json.load(reply)
    except OSError:
        return {}


def spoil(jpeg: bytes) -> bytes:
    file = io.BytesIO()
    image = Image.open(io.BytesIO(jpeg)).convert("RGB").resize((224, 224))
    Image.blend(image, Image.effect_noise(image.size, 100).convert("RGB"), 0.7).save(file, "JPEG")
    return file.getvalue()


class Site:
    def __init__(self, machines: Machines, model: Path, folder: Path) -> None:
        self.machines = machines
        self.run = DrlctlSystem("drlctl", machines).run
        files = sorted(folder.rglob("*.jpg"))
        self.images = map(
            Path.read_bytes, itertools.cycle(random.Random(0).sample(files, len(files)))
        )
        if "net" not in self.run("models", "list").split():
            print(
                self.run(
                    "models",
                    "add",
                    model,
                    "--name",
                    "net",
                    "--samples",
                    folder,
                    "--preprocess",
                    "imagenet",
                )
            )

        server = machines.start(
            "first",
            sys.executable,
            "-m",
            "drlctl",
            "init",
            "net",
            "--address",
            machines.network.place("edge"),
            is_read=True,
        )
        assert any(b"drlctl status" in line for line in server.stdout or ()), (
            "the site did not start"
        )
        self.start_device(
            self.run("token", "new", "device").split("drlctl join ")[1].split()[0], "--name", DEVICE
        )

    def start_device(self, *arguments: str) -> None:
        self.machines.start(DEVICE, sys.executable, "-m", "drlctl", "join", *arguments)
        self.machines.wait_until(lambda: ask(next(self.images)), "the device")

    def release(self, *settings: str) -> None:
        self.run("release", *(f"--set={setting}" for setting in settings))

    def play(self, duration_s: float, gap_s: float) -> list[tuple[float, int, dict[str, Any]]]:
        """The time, the kernel's count and the response of each request."""
        began_at_s = time.monotonic()
        rows = []
        for index in range(round(duration_s / gap_s) + 1):
            time.sleep(max(0.0, began_at_s + index * gap_s - time.monotonic()))
            rows.append((time.monotonic(), count_bytes(), ask(next(self.images))))
        return rows

    def read_goals(self) -> str:
        """What `drlctl status` says of them on the server."""
        printed = self.machines.start(
            "first", sys.executable, "-m", "drlctl", "status", is_read=True
        ).communicate()[0]
        return printed.decode().partition("\n\n")[0]


def measure_quiet(site: Site) -> None:
    site.release("workload.max_similarity=0")
    (began_at_s, before, _), *_, (ended_at_s, after, _) = site.play(160, 10)[4:]
    print(
        f"quiet: {(after - before) / (ended_at_s - began_at_s) * 30 * 86_400 / 1e9:.2f} GB a month"
    )


def measure_budget(site: Site) -> None:
    site.release("workload.max_similarity=1", "topology.device.slowdown=5")
    free = site.play(15, 0.25)
    print(f"without a budget: {(free[-1][1] - free[0][1]) * PERIOD_S / 15e6:.2f} MB a period")
    site.release(
        f"goals.traffic_bytes={BUDGET_BYTES}", f"goals.period_s={PERIOD_S}", "goals.in_time=0.98"
    )
    rows = site.play(0.6 * PERIOD_S, 0.25)
    print(f"the kernel has counted {(count_bytes() - rows[0][1]) / 1e6:.2f} MB;", site.read_goals())
    site.machines.stop(DEVICE)
    site.start_device()
    site.release("goals.in_time=")
    rows += site.play(1.4 * PERIOD_S, 0.25)
    most = max(
        later[1] - first[1]
        for first, later in itertools.combinations(rows, 2)
        if later[0] - first[0] <= PERIOD_S
    )
    print(
        f"budget: at most {most / BUDGET_BYTES:.0%} in any period; answered:"
        f" {Counter(bool(row[2]) for row in rows)};",
        site.read_goals(),
    )
    site.release("goals=", "topology.device.slowdown=")


def measure_shift(site: Site) -> None:
    site.release("workload.max_similarity=1")
    exact_s = median(response["parameters"]["latency_s"] for *_, response in site.play(5, 0.5))
    site.release('lossy.under_pressure=["all"]', f"workload.deadline_s={0.7 * exact_s}")
    site.play(60, 0.15)
    print("usual images:", site.read_goals())
    site.images = map(spoil, site.images)
    for number in range(10, 401, 10):
        site.play(9 * 0.15, 0.15)
        if "withdrawn" in site.read_goals():
            print(f"shift: withdrawn within {number} requests")
            break

    site.play(30, 0.15)
    print("200 requests later:", site.read_goals())


PARTS = {"quiet": measure_quiet, "budget": measure_budget, "shift": measure_shift}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("model", type=Path)
    parser.add_argument("images", type=Path)
    parser.add_argument(
        "--work", type=Path, help="a new folder that keeps the machines' files and logs"
    )
    parser.add_argument("--only", choices=PARTS, nargs="+", default=list(PARTS))
    given = parser.parse_args()
    become_device()
    with ExitStack() as stack:
        work = given.work or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        work.mkdir(exist_ok=True)
        site = Site(
            Machines(stack, work.absolute(), probes_per_s=0.0),
            given.model.absolute(),
            given.images.absolute(),
        )
        for name in given.only:
            PARTS[name](site)


if __name__ == "__main__":
    main()
