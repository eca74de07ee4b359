"""The ladder of added classifiers on other photographs than their samples: time, bytes, agreement.

    drlctl models add resnet18.onnx --preprocess imagenet --samples SAMPLES
    python -m benchmarks.models.ladder PHOTOS resnet18

The options are each variant, and each image codec that the build has measured with the full model.
An option's time is the CPU time that it adds on the device after the file is decoded: a variant's
network, or a codec's encoder.
"""

from __future__ import annotations

import argparse
import csv
import gzip
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.tables import Margin, Recorder
from drlctl.runtime.artifacts.manifest import MANIFEST_NAME
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.media.images import find_all_images
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.transport.codecs import is_for_images
from drlctl.runtime.transport.codecs.payload import pack, unpack
from drlctl.runtime.transport.frames import count_frame_bytes


class Outcome(NamedTuple):
    """One option on one image."""

    cpu_s: float
    sent_bytes: int
    """0 for a variant."""
    prediction: int
    margin: float
    """The difference between the two largest logits."""


class Ladder(NamedTuple):
    """The options of one model on some images."""

    full_variant: str
    file_bytes: list[int]
    outcomes: dict[str, list[Outcome]]

    def list_agreements(self, option: str) -> list[bool]:
        pairs = zip(self.outcomes[option], self.outcomes[self.full_variant], strict=True)
        return [own.prediction == full.prediction for own, full in pairs]

    def find_median_s(self, option: str) -> float:
        return float(np.median([each.cpu_s for each in self.outcomes[option]]))


def measure_ladder(model_dir: Path, files: Sequence[Path], codecs: Sequence[str] = ()) -> Ladder:
    """Run all options on each file in turn, so that other load affects them alike."""
    engine = Engine(model_dir)
    manifest = engine.manifest
    single = (name for name, each in (manifest.evidence or {}).items() if len(each.techniques) == 1)
    options = list(dict.fromkeys((*manifest.variants, *codecs, *filter(is_for_images, single))))

    def try_all(file: Path) -> list[Outcome]:
        content = np.fromfile(file, np.uint8)
        return [try_option(engine, option, content) for option in options]

    rows = map_in_threads(try_all, files)
    outcomes = {option: [row[index] for row in rows] for index, option in enumerate(options)}
    return Ladder(manifest.full_variant, [file.stat().st_size for file in files], outcomes)


def try_option(engine: Engine, option: str, file: np.ndarray) -> Outcome:
    manifest = engine.manifest
    if option in manifest.variants:
        pixels = manifest.decode(file, option)
        outputs, cpu_s = time_cpu(partial(engine.run, option, *manifest.whole_segment, [pixels]))
        sent_bytes = 0
    else:
        payload, cpu_s = time_cpu(partial(pack, [manifest.decode(file)], option))
        sent_bytes = count_frame_bytes(payload.frames)
        received = unpack(payload).tensors
        outputs = engine.run(manifest.full_variant, *manifest.whole_segment, received)

    logits = manifest.reading.to_logits(outputs[manifest.reading.outputs[0]].reshape(-1))
    second, first = np.sort(logits)[-2:]
    return Outcome(cpu_s, sent_bytes, int(logits.argmax()), float(first - second))


def time_cpu[T](work: Callable[[], T]) -> tuple[T, float]:
    start_s = time.thread_time()
    result = work()
    return result, time.thread_time() - start_s


def write_images(ladder: Ladder, path: Path) -> None:
    """Write a row for each image, with each option's agreement, margin, time and bytes."""
    columns: dict[str, Sequence[float]] = {"bytes": ladder.file_bytes}
    for option, outcomes in ladder.outcomes.items():
        columns[f"{option} agrees"] = list(map(int, ladder.list_agreements(option)))
        columns[f"{option} margin"] = [round(each.margin, 2) for each in outcomes]
        columns[f"{option} cpu_s"] = [round(each.cpu_s, 5) for each in outcomes]
        if is_for_images(option):
            columns[f"bytes {option}"] = [each.sent_bytes for each in outcomes]

    with gzip.open(path, "wt", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([list(columns), *zip(*columns.values(), strict=True)])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("photos", type=Path, help="a folder of images other than the samples")
    parser.add_argument("models", nargs="+", help="names or folders of added classifiers")
    parser.add_argument("--count", type=int, default=500, help="the most images, drawn at random")
    parser.add_argument("--codecs", nargs="+", default=(), help="further codecs for images")
    parser.add_argument("--images", type=Path, help="a .csv.gz file for the results of each image")
    arguments = parser.parse_args()
    if arguments.images and len(arguments.models) > 1:
        parser.error("--images takes the results of one model")

    found = find_all_images(arguments.photos)
    order = np.random.default_rng(0).permutation(len(found))
    files = [found[index] for index in order[: arguments.count]]
    mean_kb = np.mean([file.stat().st_size for file in files]) / 1e3
    table = Recorder().start_table(
        "ladder",
        f"Each option on {len(files)} other images of {mean_kb:.0f} kB, with 95% intervals",
        {
            "model": "",
            "option": "",
            "CPU ms": ".1f",
            "share of the full model's time": ".2f",
            "kB sent": ".1f",
            "agreement, %": ".1f",
        },
    )
    for model in arguments.models:
        is_folder = (Path(model) / MANIFEST_NAME).exists()
        model_dir = Path(model) if is_folder else ensure_model(model)
        ladder = measure_ladder(model_dir, files, arguments.codecs)
        for option, outcomes in ladder.outcomes.items():
            cpu_s = ladder.find_median_s(option)
            agreement = float(np.mean(ladder.list_agreements(option)))
            margin = 1.96 * math.sqrt(agreement * (1 - agreement) / len(files))
            table.add(
                model,
                option,
                1e3 * cpu_s,
                cpu_s / ladder.find_median_s(ladder.full_variant),
                float(np.mean([each.sent_bytes for each in outcomes])) / 1e3 or None,
                Margin(100 * agreement, 100 * margin) if margin else 100 * agreement,
            )
        if arguments.images:
            write_images(ladder, arguments.images)


if __name__ == "__main__":
    main()
