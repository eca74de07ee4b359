"""A busy site beside HAProxy and a script.

It measures the share of requests that get the untouched model's response on time.

    python -m benchmarks.serving.busy_site WORK CLASSIFIER.onnx PHOTOS
        --detector YOLOV8.onnx --traces UPLINKS.jsonl.gz

All systems get the same requests over HTTP, the same quotas of CPU time, and the same links,
which the kernel shapes. It needs Linux, root, two quiet cores, haproxy, openssl and aiohttp. A
system takes about nine minutes for a seed, or more on a slow host. WORK/runs keeps each run with
all its requests, and a later call plays only those that are missing. WORK/goodput.png is the plot.
situations.py and systems.py define the rows and the columns, and docs/evaluate/results.md has the
results.
"""

from __future__ import annotations

import argparse
import itertools
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import msgspec

from benchmarks.network.namespaces import become_device
from benchmarks.serving.busy_site.inputs import (
    add_pair,
    count_probes,
    find_model_folder,
    measure_privacy,
    prepare_inputs,
)
from benchmarks.serving.busy_site.machines import Machines
from benchmarks.serving.busy_site.play import play
from benchmarks.serving.busy_site.plots import plot_goodput
from benchmarks.serving.busy_site.quotas import time_slow_probe
from benchmarks.serving.busy_site.results import SiteRun, print_targets, print_verdict, read_runs
from benchmarks.serving.busy_site.situations import SERVER_S, SITUATIONS, compute_bound
from benchmarks.serving.busy_site.systems import (
    FIXED_CUTS,
    GROUPS,
    SYSTEMS,
    DrlctlSystem,
    RivalSystem,
    System,
)
from benchmarks.serving.busy_site.tables import write_tables
from benchmarks.tables import Recorder
from drlctl.runtime.artifacts.manifest import load_manifest

TRAINING = ("quiet", "near", "over")
"""The situations whose records `drlctl-trained` learns from, with the seed 0."""
HEADROOM = 1.15
"""A core in a slow phase should still be so much faster than the first server."""


def read_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("work", type=Path)
    parser.add_argument(
        "classifier",
        type=Path,
        help="such as ResNet-50, with a fixed size and ImageNet's normalisation",
    )
    parser.add_argument(
        "photos",
        type=Path,
        help=(
            "1,000 photographs; for true labels, in folders that are named by their class numbers"
        ),
    )
    parser.add_argument(
        "--detector", type=Path, help="with a fixed size [default: no row detector]"
    )
    for model in ("classifier", "detector"):
        parser.add_argument(
            f"--small-{model}",
            type=Path,
            help=f"a cheaper {model} with the same preprocessing, for the systems *-small",
        )

    parser.add_argument(
        "--traces", type=Path, help="measured uplinks with outages [default: no row mobile]"
    )
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--situations", nargs="+", choices=SITUATIONS, default=list(SITUATIONS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3, 4, 5])
    parser.add_argument(
        "--predict",
        action="store_true",
        help="after each row of drlctl, ask what `evaluate --site` expects",
    )
    parser.add_argument(
        "--short",
        action="store_true",
        help="only see that it works: two seconds of requests, and no quotas",
    )
    return parser.parse_args()


def takes_part(system: str, situation: str, given: argparse.Namespace) -> bool:
    model = SITUATIONS[situation].model
    if situation == "private" or system in FIXED_CUTS:
        return situation == "private" and system in (*FIXED_CUTS, "drlctl", "drlctl-degrade")

    # These get a new site.
    if system == "drlctl-trained" and (situation == "fast-device" or model != "classifier"):
        return False
    if system.endswith("-small") and getattr(given, f"small_{model}", None) is None:
        return False
    if system in ("script-shrink", "haproxy-overflow", "drlctl-degrade") and model != "classifier":
        return False
    if model == "detector":
        return given.detector is not None
    return situation != "mobile" or given.traces is not None


def choose_stretch(work: Path) -> float:
    """The factor on all times with which this host is fast enough.

    The folder keeps it, so that all runs have the same.
    """
    kept = work / "stretch"
    if not kept.exists():
        host_s = count_probes(work, "classifier") * time_slow_probe()
        kept.write_text(f"{max(1, HEADROOM * host_s / SERVER_S):.2f}")
    return float(kept.read_text())


def play_row(
    name: str, system: System, row: str, seed: int, *, machines: Machines, given: argparse.Namespace
) -> SiteRun:
    """Let one system play one row with one seed."""
    work = machines.work
    situation = SITUATIONS[row]
    if row.startswith("detector-"):  # its rates are those for a model as fast as the classifier
        situation = situation._replace(
            rate_per_s=situation.rate_per_s
            * count_probes(work, "classifier")
            / count_probes(work, "detector")
        )

    rates_mbit = situation.draw_rates(given.traces, seed)
    played = situation._replace(duration_s=2) if given.short else situation
    arrivals = played.draw_arrivals(work, seed)
    if name in FIXED_CUTS:
        ends = load_manifest(find_model_folder(work, situation.model)).exit_ends
        arrivals = [
            each._replace(decision=f"fp32 x{len(ends) - 1} d{FIXED_CUTS[name]}-e{ends[-1]}")
            for each in arrivals
        ]

    bound = 1.0
    if not situation.patient_share:
        server_s = SERVER_S * count_probes(work, situation.model) / count_probes(work, "classifier")
        bound = compute_bound(situation, arrivals, rates_mbit, server_s)

    return SiteRun(name, row, seed, bound, play(machines, system, situation, arrivals, rates_mbit))


def list_missing_runs(
    names: tuple[str, ...], work: Path, given: argparse.Namespace
) -> Iterator[tuple[str, int, str, Path]]:
    """The row, seed, system and file of each chosen run that the folder lacks.

    The systems take turns, because a shared host changes its speed.
    """
    for row, seed, name in itertools.product(given.situations, given.seeds, names):
        path = work / "runs" / f"{name}.{row}.{seed}.json"
        if name in given.systems and takes_part(name, row, given) and not path.exists():
            yield row, seed, name, path


def run_systems(
    names: tuple[str, ...], machines: Machines, given: argparse.Namespace, commit: str
) -> None:
    """Play the runs that the folder lacks. The last of the systems is a site."""
    site = DrlctlSystem(names[-1], machines)
    run = partial(play_row, machines=machines, given=given)

    def run_site(name: str, row: str, seed: int) -> SiteRun:
        if seed == given.seeds[0]:
            site.forget_requests()
        done = run(name, site, row, seed)
        if given.predict and name == "drlctl" and seed == given.seeds[-1]:
            done.predicted = site.predict()
        return done

    needs_training = names[-1] == "drlctl-trained"
    for row, seed, name, path in list_missing_runs(names, machines.work, given):
        if needs_training:
            for recorded in TRAINING:
                run(name, site, recorded, 0)
            site.train()
            needs_training = False
        if name == names[-1]:
            done = run_site(name, row, seed)
        elif name in FIXED_CUTS:
            done = run(name, site, row, seed)
        else:
            with machines.set_aside():
                done = run(name, RivalSystem(name, machines), row, seed)
        done.commit = commit
        path.write_bytes(msgspec.json.encode(done))
        print(done.describe(), file=sys.stderr)


def main() -> None:
    given = read_arguments()
    become_device()
    recorder = Recorder()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    work = given.work.resolve()
    (work / "runs").mkdir(parents=True, exist_ok=True)
    models = {name: file for name in ("classifier", "detector") if (file := getattr(given, name))}
    prepare_inputs(work, given.photos, models, with_encoder="mixed" in given.situations)
    for name in models:
        if small := getattr(given, f"small_{name}"):
            add_pair(work, name, small)

    if "private" in given.situations:
        measure_privacy(work)
    stretch = 1.0 if given.short else choose_stretch(work)
    print(
        f"All times last {stretch:g} times as long on this host.  Latencies are given without that"
        " factor."
    )
    probes_per_s = 0.0 if given.short else count_probes(work, "classifier") / (SERVER_S * stretch)
    with ExitStack() as stack:
        machines = Machines(stack, work, probes_per_s, stretch)
        for names in GROUPS:
            run_systems(names, machines, given, recorder.provenance.commit)

    runs = [run for run in read_runs(work / "runs") if run.seed in given.seeds]
    write_tables(recorder, runs)
    print_verdict(runs)
    print_targets(runs)
    plot_goodput(runs, work / "goodput.png")


if __name__ == "__main__":
    main()
