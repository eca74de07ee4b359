"""Benchmark of the two ways to add early exits.

They are either trained with the network, or fitted to the finished network's predictions.

    python -m benchmarks.models.exits WEIGHTS IMAGES

It fine-tunes a pretrained network twice, as `drlctl models build --exits 2` does. WEIGHTS are those
of timm/efficientnet_lite0.ra_in1k. IMAGES has a folder for each class. The thresholds come from the
validation images, and all figures from the test images. Both kinds get entropy thresholds here, so
that they can be compared. On a site, fitted exits answer in cascades. With the 81 classes of the
Grocery Store data set, it takes about 25 minutes.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from unittest import mock

import numpy as np

from benchmarks.tables import Cell, Recorder
from drlctl.runtime.artifacts.examples import load_exit_results
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.inference.early_exit import calibrate_thresholds, take_exits
from drlctl.runtime.models.added.training_spec import make_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.building.measure import MAX_EARLY_EXIT_LOSS
from drlctl.runtime.models.learn import trained_network
from drlctl.runtime.models.learn.export import Untraceable
from drlctl.runtime.models.spec.options import ModelOptions

COLUMNS = {
    "exits": "",
    "images": "",
    "first exit": ".1f",
    "second exit": ".1f",
    "last exit": ".1f",
    "with thresholds": ".1f",
    "time saved": ".1f",
    "time to the first": ".0f",
    "time to the second": ".0f",
}


def measure(folder: Path) -> list[Cell]:
    """The figures of a built model with up to two early exits."""
    manifest = load_manifest(folder)
    info = manifest.variants["fp32"]
    results = load_exit_results(folder, "test", "fp32")
    costs_s = np.array(info.compute_exit_costs_s(manifest.exit_ends))
    places = costs_s / costs_s[-1]
    *early, last = 100 * results.correct.mean(axis=1)
    missing = [None] * (2 - len(early))

    # The build gives thresholds only to trained exits.
    validation = load_exit_results(folder, "validation", "fp32")
    thresholds = calibrate_thresholds(
        validation.entropies, validation.correct, costs_s.tolist(), MAX_EARLY_EXIT_LOSS
    )
    taken = take_exits(results.entropies, thresholds)
    accuracy = 100 * results.correct[taken, np.arange(len(taken))].mean()
    time_saved = 100 * (1 - places[taken].mean())
    early_times = [*(100 * places[:-1]), *missing]
    return [len(taken), *early, *missing, last, accuracy, time_saved, *early_times]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("weights")
    parser.add_argument("images")
    parser.add_argument(
        "--network",
        default="efficientnet-lite0",
        help="a name of the zoo, or package.module:factory",
    )
    parser.add_argument(
        "--epochs", type=int, default=0, help="by default those of `drlctl models build`"
    )
    given = parser.parse_args()
    options = ModelOptions(
        name="exits",
        data=given.images,
        weights=given.weights,
        num_exits=2,
        variants=("fp32",),
        epochs=given.epochs,
    )
    spec = make_spec(given.network, options)
    table = Recorder().start_table(
        "exits", "Accuracies, and shares of the full network's time, in percent", COLUMNS
    )
    with tempfile.TemporaryDirectory() as cache:
        # The build fits the exits of a network that it cannot trace.
        with mock.patch.object(trained_network, "add_exits", side_effect=Untraceable):
            table.add("fitted", *measure(build_spec(spec, Path(cache))))
        table.add("trained", *measure(build_spec(spec, Path(cache))))


if __name__ == "__main__":
    main()
