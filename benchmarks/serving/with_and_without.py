"""A slow camera through a weak link and an outage, with drlctl and with the ways to do without it.

    python -m benchmarks.serving.with_and_without hf://microsoft/resnet-18 SAMPLES

It runs `drlctl evaluate camera` on live nodes, with EMULATED speeds and links, and saves the first
table of its report with its picture. That takes about 13 minutes.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.tables import Recorder
from drlctl.experiments.compare.report.gains import describe_policy
from drlctl.experiments.compare.report.summary import load_summary


def record(recorder: Recorder, run: Path) -> None:
    """Save a row for each way of serving, and the picture, from the folder of a run."""
    summary = load_summary(run / "summary.json")
    table = recorder.start_table(
        "with-and-without",
        f"Percent of all requests in {len(summary.seeds)} episodes of"
        f" {summary.requests_per_episode}, on live nodes with EMULATED speeds and links",
        {
            "serving": "",
            "policy": "",
            "on time": ".1f",
            "on time and agreeing with the full model": ".1f",
        },
    )
    for row in summary.with_and_without:
        agreeing = row.correct_on_time_fraction
        on_time = 100 * row.on_time_fraction
        table.add(row.name, f"`{describe_policy(row)}`", on_time, agreeing and 100 * agreeing)
    shutil.copy(run / "plots" / "with-and-without.png", table.picture_path)


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("model", help="a classifier whose preprocessing is published")
    parser.add_argument("samples", help="a folder of a few hundred photographs")
    given = parser.parse_args()

    recorder = Recorder()
    name = f"with-and-without-{datetime.now(UTC):%Y%m%d-%H%M%S}"
    evaluate = ["evaluate", "camera", given.model, "--samples", given.samples, "--name", name]
    subprocess.run([sys.executable, "-m", "drlctl", *evaluate], check=True)
    record(recorder, Path("runs", name))


if __name__ == "__main__":
    main()
