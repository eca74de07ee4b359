"""The CPU time of each feature, beside the plain way of doing the same job. It needs Linux.

    python -m benchmarks.performance.gaps PHOTOS SOUNDS YOLOX.onnx CLIP [--groups commands ...]

PHOTOS and SOUNDS are as for the benchmark `forms`, and CLIP is a video. The time is that of all
processes, without what an idle site takes. Requests go to `drlctl up`, whose edge computes them.
The plain way does less: it verifies nothing, and has no second process. So a ratio shows where to
look, and is no target.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from benchmarks.network.namespaces import become_device
from benchmarks.performance.forms.cases import find_inputs
from benchmarks.performance.gaps.commands import list_command_gaps
from benchmarks.performance.gaps.learning import list_aggregation_gaps, list_environment_gaps
from benchmarks.performance.gaps.meter import Gap, run
from benchmarks.performance.gaps.serving import (
    list_camera_gaps,
    list_neighbour_gaps,
    list_request_gaps,
)
from benchmarks.tables import Recorder

GROUPS = ("requests", "cameras", "neighbours", "commands", "environment", "aggregation")


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    for name in ("photos", "sounds", "yolox", "clip"):
        parser.add_argument(name, type=lambda text: Path(text).absolute())
    parser.add_argument("--groups", nargs="+", choices=GROUPS, default=GROUPS)
    given = parser.parse_args()
    photos, sounds = find_inputs(given.photos, given.sounds)

    become_device()  # so that the sites meet no other
    run("ip", "link", "set", "lo", "up")
    groups: dict[str, Callable[[], Iterator[Gap]]] = {
        "requests": partial(list_request_gaps, photos, sounds),
        "cameras": partial(list_camera_gaps, given.yolox, given.clip),
        "neighbours": list_neighbour_gaps,
        "commands": partial(list_command_gaps, photos[0]),
        "environment": list_environment_gaps,
        "aggregation": list_aggregation_gaps,
    }
    table = Recorder().start_table(
        "gaps",
        "CPU time of all processes",
        {"feature": "", "ms": ",.1f", "plain way": "", "its ms": ",.2f", "ratio": ".1f"},
    )
    with tempfile.TemporaryDirectory() as work, contextlib.chdir(work):
        for name in ("MODELS", "SITE", "MACHINE"):
            os.environ[f"DRLCTL_{name}"] = os.path.join(work, name.lower())
        for group in given.groups:
            for feature, cpu_s, plain_way, plain_s in groups[group]():
                table.add(feature, 1e3 * cpu_s, plain_way, 1e3 * plain_s, cpu_s / plain_s)


if __name__ == "__main__":
    main()
