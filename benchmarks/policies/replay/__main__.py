"""A paper's published figures beside the simulator's, from the paper's own measurements.

SIMULATED.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from benchmarks.policies.replay.play import PLAYED_NAME, PlayedExperiment, run_replay
from benchmarks.policies.replay.report import replay_report
from benchmarks.policies.replay.settings import load_replay, shipped_replays
from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.own_policies import import_policies
from drlctl.experiments.output.page import write_page
from drlctl.experiments.output.tables import write_tables
from drlctl.experiments.results.runs import RunFolder
from drlctl.runtime.console.output import ProgressLine, note, show
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.storage.files import read_json


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "paper",
        help=(
            f"{', '.join(shipped_replays())}, a folder with a replay.toml, or an earlier run to"
            " show again"
        ),
    )
    parser.add_argument(
        "--tables",
        type=Path,
        default=os.environ.get("DRLCTL_TABLES"),
        help="folder of the paper's tables",
    )
    parser.add_argument(
        "--policy",
        action="append",
        default=[],
        help="a further heuristic, or module:factory; may be repeated",
    )
    given = parser.parse_args()
    paper = load_replay(given.paper, given.tables)
    run = RunFolder(paper.path)
    if not (run.path / PLAYED_NAME).exists():
        factories = {**HEURISTICS, **import_policies(given.policy)}
        with ProgressLine() as progress:
            run = run_replay(
                paper, factories, given.policy, root=Path("runs"), run_name=None, progress=progress
            )

    played = read_json(
        run.path / PLAYED_NAME, tuple[PlayedExperiment, ...], "the results of a replay"
    )
    report = replay_report(paper.replay, played)
    write_tables(report, run.tables)
    write_page(report, run.report, run.plots)
    show(played, report, wide=False, as_json=False)
    note(f"run: {run.path}")


if __name__ == "__main__":
    try:
        main()
    except DrlctlError as exc:
        sys.exit(f"error: {exc}")
