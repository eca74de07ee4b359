"""Cascades on a live site: agreement and CPU time for a steady stream, and goodput in overload.

    python -m benchmarks.serving.cascades WORK RESNET50.onnx SHOP HELD_OUT

SHOP has the Grocery Store data set as VISIT/PRODUCT/NAME.jpg, with the visits train, test and val.
The network gets a new last layer from the first two. HELD_OUT has other photographs as
PRODUCT/NAME.jpg. No site gets a photograph twice. It needs what benchmarks.serving.busy_site needs,
and about 20 minutes. WORK/runs keeps the results, and a later call plays only the missing ones.
"""

from __future__ import annotations

import argparse
import random
import signal
import sys
import time
import timeit
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean, median

import msgspec

from benchmarks.network.namespaces import become_device
from benchmarks.serving.busy_site.inputs import count_probes
from benchmarks.serving.busy_site.machines import Machines
from benchmarks.serving.busy_site.play import play
from benchmarks.serving.busy_site.results import SiteRun
from benchmarks.serving.busy_site.rival import PlainModel
from benchmarks.serving.busy_site.situations import (
    CAPACITY_PER_S,
    SERVER_S,
    SPEEDS,
    Arrival,
    Situation,
)
from benchmarks.serving.busy_site.systems import RivalSystem, System
from benchmarks.serving.cascades.inputs import MODEL, Photos, prepare_inputs
from benchmarks.serving.cascades.site import DEVICE, EDGE, Site
from benchmarks.serving.cascades.stream import StreamResult, send_stream
from benchmarks.tables import Cell, Recorder

TARGET = "--set lossy.agreement=0.99"
WITH_DEGRADATION = f'{TARGET} --degrade --set lossy.always=["all"]'
EQUAL = SPEEDS | {DEVICE: SPEEDS[EDGE]}
ROWS = {
    "0.3-mbit": Situation(25, CAPACITY_PER_S, uplink_mbit=0.3, round_trip_s=0.05, inputs="photos"),
    "3x": Situation(15, 3 * CAPACITY_PER_S, inputs="photos"),
    "5x": Situation(15, 5 * CAPACITY_PER_S, inputs="photos"),
    "5x-equal": Situation(9.5, 5 * 2 / SERVER_S, inputs="photos", speeds=EQUAL),
}
"""The machines are those of benchmarks.serving.busy_site.

In the last row, the device is as fast as the edge.
"""
STREAMS = {"all-techniques": TARGET, "int8": f'{TARGET} --set lossy.always=["int8"]'}
"""The options of the sites that get a steady stream."""
LABELS = {
    "cascades": "with cascades",
    "degrade": "with plain `--degrade`",
    "haproxy-overflow": "of HAProxy with smaller models",
}
"""The systems of the rows."""


def read_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("work", type=Path)
    parser.add_argument(
        "network",
        type=Path,
        help="with a fixed size, ImageNet's normalisation, and a Gemm as its last operator",
    )
    parser.add_argument("shop", type=Path)
    parser.add_argument("held_out", type=Path)
    parser.add_argument("--parts", nargs="+", choices=(*STREAMS, *ROWS), default=(*STREAMS, *ROWS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1], help="of the rows")
    return parser.parse_args()


def time_full_model(work: Path) -> float:
    """The CPU time of the untouched model for a file, with decoding."""
    model = PlainModel(work / f"{MODEL}.onnx")
    file = (work / "small" / "0.jpg").read_bytes()
    return median(
        timeit.repeat(lambda: model.answer(file), timer=time.thread_time, number=1, repeat=40)
    )


def play_stream(part: str, machines: Machines, photos: Photos) -> dict[str, StreamResult]:
    full_s = time_full_model(machines.work)
    site = Site(machines, STREAMS[part])
    site.deploy(Situation(0, 0))
    return {
        name: send_stream(machines, site, full_s, files) for name, files in photos._asdict().items()
    }


def play_row(
    row: str, seed: int, name: str, system: System, *, machines: Machines, photos: Photos
) -> SiteRun:
    situation = ROWS[row]
    rng = random.Random(seed)
    count = round(situation.duration_s * situation.rate_per_s)
    times_s = sorted(rng.uniform(0, situation.duration_s) for _ in range(count))
    # The first also warms up the link.
    files = [photos.other_visits[0], *rng.sample(photos.held_out, count - 1)]
    arrivals = [Arrival(at_s, 0, file) for at_s, file in zip(times_s, files, strict=True)]
    played = play(machines, system, situation, arrivals, situation.draw_rates(None, seed))
    machines.stop(EDGE, DEVICE)
    return SiteRun(name, row, seed, 1.0, played)


def play_rows(given: argparse.Namespace, machines: Machines, photos: Photos) -> dict[str, Cell]:
    """Returns the goodput of each row and system."""
    systems: dict[str, System] = {
        "cascades": Site(machines, WITH_DEGRADATION),
        "degrade": Site(machines, "--degrade"),
        "haproxy-overflow": RivalSystem("haproxy-overflow", machines),
    }
    goodputs = defaultdict(list)
    for row in (row for row in given.parts if row in ROWS):
        for seed in given.seeds:
            for name, system in systems.items():
                path = machines.work / "runs" / f"{name}.{row}.{seed}.json"
                if not path.exists():
                    played = play_row(row, seed, name, system, machines=machines, photos=photos)
                    path.write_bytes(msgspec.json.encode(played))
                run = msgspec.json.decode(path.read_bytes(), type=SiteRun)
                print(
                    f"{row}, seed {seed}, {name}: goodput {run.find_goodput():.1f} % of"
                    f" {run.find_full_accuracy():.1f}, {run.count_on_time():.1f} % on time,"
                    f" {run.find_device_cpu_ms():.1f} ms of the device's CPU for a request",
                    flush=True,
                )
                goodputs[f"{row}: goodput {LABELS[name]}, %"].append(run.find_goodput())
    return {label: fmean(of_seeds) for label, of_seeds in goodputs.items()}


def main() -> None:
    given = read_arguments()
    become_device()
    recorder = Recorder()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    work = given.work.resolve()
    (work / "runs").mkdir(parents=True, exist_ok=True)
    photos = prepare_inputs(work, given.network, given.shop, given.held_out)

    for part in (part for part in given.parts if part in STREAMS):
        path = work / "runs" / f"{part}.json"
        if not path.exists():
            with ExitStack() as stack:
                path.write_bytes(
                    msgspec.json.encode(play_stream(part, Machines(stack, work, 0.0), photos))
                )
        for name, result in msgspec.json.decode(
            path.read_bytes(), type=dict[str, StreamResult]
        ).items():
            print(f"{part}, {name}: {result.describe()}", flush=True)

    if not ROWS.keys().isdisjoint(given.parts):
        with ExitStack() as stack:
            machines = Machines(stack, work, count_probes(work, MODEL) / SERVER_S)
            goodputs = play_rows(given, machines, photos)
        recorder.save_figures("cascades", "Cascades in overload", goodputs)


if __name__ == "__main__":
    main()
