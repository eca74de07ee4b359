"""The exit that a device learns, live: its learning curve, new products, broad traffic, and goodput in overload.

    python -m benchmarks.learned_exit WORK RESNET50.onnx SHOP HELD_OUT --imagenet PHOTOS --checkout OLD_DRLCTL

SHOP has the Grocery Store data set as VISIT/PRODUCT/NAME.jpg, with the visits train, test and val. The network gets a new last layer from
the first two. HELD_OUT has other photographs as PRODUCT/NAME.jpg. No site gets a photograph twice.
It needs what benchmarks.busy_site needs, and about 30 minutes. WORK/runs keeps the results, and a later call plays only the missing ones.
"""

from __future__ import annotations

import argparse
import random
import shutil
import signal
import sys
import time
import timeit
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import msgspec

from benchmarks.busy_site.inputs import count_probes
from benchmarks.busy_site.machines import Machines
from benchmarks.busy_site.play import play
from benchmarks.busy_site.results import SiteRun
from benchmarks.busy_site.rival import PlainModel
from benchmarks.busy_site.situations import CAPACITY_PER_S, SERVER_S, SPEEDS, Arrival, Situation
from benchmarks.busy_site.systems import RivalSystem, System
from benchmarks.learned_exit.curves import Block, describe, plot_curve, send_phase
from benchmarks.learned_exit.inputs import BROAD_MODEL, MODEL, Photos, prepare_inputs, read_product
from benchmarks.learned_exit.site import DEVICE, EDGE, Site
from benchmarks.network import become_device

TARGET = "--set lossy.agreement=0.99"
ONLY_LEARNED = f'{TARGET} --set lossy.always=["learned"]'
WITH_DEGRADATION = f'{TARGET} --degrade --set lossy.always=["all"]'
NUM_WARM, NUM_BEFORE_NEW, NUM_AFTER_NEW = 3000, 1500, 800
NEW_SHARE = 0.2
"""The share of the products that appear late."""
EQUAL = SPEEDS | {DEVICE: SPEEDS[EDGE]}
ROWS = {
    "0.3-mbit": Situation(25, CAPACITY_PER_S, uplink_mbit=0.3, round_trip_s=0.05, inputs="photos"),
    "3x": Situation(15, 3 * CAPACITY_PER_S, inputs="photos"),
    "5x": Situation(15, 5 * CAPACITY_PER_S, inputs="photos"),
    "5x-equal": Situation(9.5, 5 * 2 / SERVER_S, inputs="photos", speeds=EQUAL),
}
"""The machines are those of benchmarks.busy_site. In the last row, the device is as fast as the edge."""
CURVES = ("learning", "all-techniques", "new-products", "broad")
"""All but the second allow only the learned exit. That one, and the rows, start with the exit of the first after NUM_WARM requests."""


def read_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("network", type=Path, help="with a fixed size, ImageNet's normalisation, and a Gemm as its last operator")
    parser.add_argument("shop", type=Path)
    parser.add_argument("held_out", type=Path)
    parser.add_argument("--imagenet", type=Path, help="about 1,300 photographs of all classes [default: no part broad]")
    parser.add_argument("--checkout", type=Path, help="a clone of another version, which runs with --degrade [default: none]")
    parser.add_argument("--parts", nargs="+", choices=(*CURVES, *ROWS), default=(*CURVES, *ROWS), help="learning must come first")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1], help="of the rows")
    return parser.parse_args()


def time_full_model(work: Path, name: str) -> float:
    """The CPU time of the untouched model for a file, with decoding."""
    model = PlainModel(work / f"{name}.onnx")
    file = (work / "small" / "0.jpg").read_bytes()
    return median(timeit.repeat(lambda: model.answer(file), timer=time.thread_time, number=1, repeat=40))


def play_curve(part: str, machines: Machines, photos: Photos) -> list[Block]:
    name = BROAD_MODEL if part == "broad" else MODEL
    full_s = time_full_model(machines.work, name)

    def start(options: str) -> tuple[Site, Callable[[str, list[Path]], list[Block]]]:
        site = Site(machines, options)
        site.deploy(Situation(0, 0, model=name))
        return site, lambda phase, files: send_phase(machines, site, name, full_s, phase, files)

    if part == "broad":
        _, send = start("")
        blocks = send("exact site", photos.broad[:300])
        site, send = start(ONLY_LEARNED)
        blocks += send("first 300", photos.broad[:300]) + send("later", photos.broad[300:])
    elif part == "new-products":
        products = sorted(set(map(read_product, photos.usual)))
        new = set(random.Random(0).sample(products, round(NEW_SHARE * len(products))))
        site, send = start(ONLY_LEARNED)
        blocks = send("without the new products", [file for file in photos.usual if read_product(file) not in new][:NUM_BEFORE_NEW])
        blocks += send("with them", photos.held_out[:NUM_AFTER_NEW])
    elif part == "all-techniques":
        site = Site(machines, TARGET, learned=machines.work / "learned")
        site.deploy(Situation(0, 0))
        blocks = send_phase(machines, site, name, full_s, "held out", photos.held_out[:500])
    else:
        site, send = start(ONLY_LEARNED)
        blocks = send("first 3,000", photos.usual[:NUM_WARM])
        shutil.copytree(site.learned_dir, machines.work / "learned", dirs_exist_ok=True)
        blocks += send("held out", photos.held_out) + send("other visits", photos.other_visits)
    print(site.run("status"), file=sys.stderr)
    return blocks


def report_curve(part: str, path: Path) -> None:
    blocks = msgspec.json.decode(path.read_bytes(), type=list[Block])
    print(f"\n{part}")
    for phase in dict.fromkeys(block.phase for block in blocks):
        print(f"  {phase}: {describe([block for block in blocks if block.phase == phase])}")
    if part == "new-products":
        print("  agreement of every 100 requests with them:", *(block.num_agreed for block in blocks if block.phase == "with them"))
    plot_curve(blocks, path.with_suffix(".png"), smoothing=1 if part == "new-products" else 3)


def play_row(row: str, seed: int, name: str, system: System, machines: Machines, photos: Photos) -> SiteRun:
    situation = ROWS[row]
    rng = random.Random(seed)
    count = round(situation.duration_s * situation.rate_per_s)
    times_s = sorted(rng.uniform(0, situation.duration_s) for _ in range(count))
    files = [photos.usual[-1], *rng.sample(photos.held_out, count - 1)]  # the first also warms up the link
    arrivals = [Arrival(at_s, 0, file) for at_s, file in zip(times_s, files, strict=True)]
    played = play(machines, system, situation, arrivals, situation.draw_rates(None, seed))
    machines.stop(EDGE, DEVICE)
    return SiteRun(name, row, seed, 1.0, played)


def play_rows(given: argparse.Namespace, machines: Machines, photos: Photos) -> None:
    systems: dict[str, System] = {
        "drlctl": Site(machines, WITH_DEGRADATION, learned=machines.work / "learned"),
        "haproxy-overflow": RivalSystem("haproxy-overflow", machines),
    }
    if given.checkout:
        systems["checkout"] = Site(machines, "--degrade", checkout=given.checkout.resolve())

    for row in (row for row in given.parts if row in ROWS):
        for seed in given.seeds:
            for name, system in systems.items():
                path = machines.work / "runs" / f"{name}.{row}.{seed}.json"
                if not path.exists():
                    path.write_bytes(msgspec.json.encode(play_row(row, seed, name, system, machines, photos)))
                run = msgspec.json.decode(path.read_bytes(), type=SiteRun)
                print(
                    f"{row}, seed {seed}, {name}: goodput {run.find_goodput():.1f} % of {run.find_full_accuracy():.1f},"
                    f" {run.count_on_time():.1f} % on time, {run.find_device_cpu_ms():.1f} ms of the device's CPU for a request",
                    flush=True,
                )


def main() -> None:
    given = read_arguments()
    become_device()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    work = given.work.resolve()
    (work / "runs").mkdir(parents=True, exist_ok=True)
    photos = prepare_inputs(work, given.network, given.shop, given.held_out, given.imagenet)

    for part in CURVES:
        path = work / "runs" / f"{part}.json"
        if part not in given.parts or (part == "broad" and not photos.broad):
            continue
        if not path.exists():
            with ExitStack() as stack:
                path.write_bytes(msgspec.json.encode(play_curve(part, Machines(stack, work, 0.0), photos)))
        report_curve(part, path)

    if not ROWS.keys().isdisjoint(given.parts):
        with ExitStack() as stack:
            play_rows(given, Machines(stack, work, count_probes(work, MODEL) / SERVER_S), photos)


if __name__ == "__main__":
    main()
