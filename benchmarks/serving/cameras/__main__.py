"""Cameras on a link, through an outage, and on a shared server, beside the alternatives.

    python -m benchmarks.serving.cameras live YOLOX.onnx CLIPS WORK
    python -m benchmarks.serving.cameras simulated YOLOX.onnx CLIPS WORK

`live` starts a joined site with kernel links for each row, which takes 40 s, and needs a quiet
host. Speeds are emulated.
`simulated` compares drlctl's frame scheduler with two rivals, for many more cameras.
WORK keeps the footage, its detections and the logs.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from benchmarks.network.namespaces import Network, become_device
from benchmarks.serving.cameras.capacity import SYSTEMS, TARGET_F1, count_cameras, tune
from benchmarks.serving.cameras.detector import Detector, write_resized
from benchmarks.serving.cameras.footage import deal_clips
from benchmarks.serving.cameras.live import Link, Situation, measure
from benchmarks.serving.cameras.recordings import Recording
from benchmarks.serving.cameras.replay import Replay
from benchmarks.serving.cameras.scores import Scores, combine, find_delay_ms
from benchmarks.serving.cameras.simulated import Limit
from benchmarks.tables import Cell, Recorder
from drlctl.runtime.media.video import is_video

SLOW_DEVICE = "--set=topology.device.full_model_s=0.6"
BOARD = "--set=topology.device.full_model_s=0.2"
"""A device that can encode for several cameras. Its codecs are slowed down like its detector."""
OUTAGE = (Link(10), Link(0.15, from_s=3), Link(10, from_s=7, is_cut=True), Link(10, from_s=12))
ROWS = {
    "exact, 10 Mbit/s": (1, Situation((Link(10),), (SLOW_DEVICE,))),
    "exact, round trip 300 ms": (1, Situation((Link(10, 0.3),), (SLOW_DEVICE,))),
    "weak link and outage": (1, Situation(OUTAGE, (SLOW_DEVICE, "--degrade"))),
    "8 cameras, 1 Mbit/s": (8, Situation((Link(1),), (BOARD, "--degrade"))),
    "8 cameras, no link": (8, Situation((Link(1, is_cut=True),), (BOARD, "--degrade"))),
}
"""The number of cameras and their site. A single camera plays the last clip by name."""
SLOW_SERVER = Situation(
    (Link(200),), (SLOW_DEVICE, "--set=topology.edge.full_model_s=0.1", "--degrade")
)
FIRST_COUNT = 6
"""The number of cameras with which the search on the slow server begins."""
LIMITS = {Limit("1 Mbit/s", 125_000, 0.005): 12, Limit("one server", 125e6, 0.025): 24}
"""Each with the number of cameras for which its scores are shown."""
SCORES = {"F1": ".2f", "strict F1": ".2f", "new object, median ms": ".0f", "p80": ".0f"}


def list_scores(scores: Scores) -> list[Cell]:
    return [scores.f1, scores.strict_f1, find_delay_ms(scores, 0.5), find_delay_ms(scores, 0.8)]


def run_rows(network: Network, recordings: Sequence[Recording], work: Path) -> None:
    shares = dict.fromkeys(("answered", "on time", "detected", "same objects"), ".0%")
    costs = {"bytes / source's": ".2f", "device CPU ms": ".1f"}
    table = Recorder().start_table(
        "cameras-live",
        "Frames of cameras, live with kernel links and emulated speeds",
        {"situation": ""} | shares | SCORES | costs,
    )
    for name, (num_cameras, situation) in ROWS.items():
        seen = measure(network, situation, deal_clips(recordings, num_cameras)[0], work)
        table.add(
            name,
            *(seen.answered_share, seen.scores.on_time_share, seen.detected_share),
            seen.same_share,
            *list_scores(seen.scores),
            *(seen.bytes_ratio, 1000 * seen.device_cpu_s),
        )


def run_slow_server(network: Network, recordings: Sequence[Recording], work: Path) -> None:
    table = Recorder().start_table(
        "cameras-server",
        "Cameras on a server that takes 100 ms a frame, live with emulated speeds",
        {"cameras": ".1f", "on time": ".0%", "detected": ".0%"} | SCORES,
    )

    def measure_f1(count: int) -> float:
        runs = [
            measure(network, SLOW_SERVER, played, work) for played in deal_clips(recordings, count)
        ]
        scores = combine([run.scores for run in runs])
        detected_share = sum(run.detected_share for run in runs) / len(runs)
        table.add(count, scores.on_time_share, detected_share, *list_scores(scores))
        return scores.f1

    count = count_cameras(measure_f1, FIRST_COUNT)
    table.add(f"{count:.1f}, interpolated", None, None, TARGET_F1, None, None, None)


def run_simulated(recordings: Sequence[Recording]) -> None:
    table = Recorder().start_table(
        "cameras-simulated",
        "Cameras without a local detector, SIMULATED with real codecs and detections",
        {"limit": "", "system": "", f"cameras at F1 {TARGET_F1}": ".1f", "with cameras": ""}
        | SCORES,
    )
    replays = [Replay(recording) for recording in recordings]
    for limit, shown in LIMITS.items():
        for system in SYSTEMS:
            find_best = tune(system, limit, replays)
            count = count_cameras(lambda count: find_best(count).f1, shown)  # noqa: B023
            table.add(limit.name, system, count, shown, *list_scores(find_best(shown)))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("kind", choices=("live", "simulated"))
    parser.add_argument("detector", type=Path, help="Megvii's yolox_nano.onnx")
    parser.add_argument("clips", type=Path, help="a folder of videos")
    parser.add_argument("work", type=Path)
    arguments = parser.parse_args()
    clips = sorted(
        filter(lambda file: is_video(file.name), arguments.clips.iterdir()), reverse=True
    )
    if not clips:
        parser.error(f"{arguments.clips} has no video file")
    if arguments.kind == "live":
        become_device()

    work = arguments.work.absolute()
    work.mkdir(parents=True, exist_ok=True)
    write_resized(arguments.detector, work / "yolox.onnx")
    detector = Detector(work / "yolox.onnx")
    recordings = [Recording(clip, detector, work) for clip in clips]
    if arguments.kind == "simulated":
        run_simulated(recordings)
        return

    with ExitStack() as stack:
        network = Network(stack)
        run_rows(network, recordings, work)
        run_slow_server(network, recordings, work)


if __name__ == "__main__":
    main()
