"""`drlctl study replay` as a function: play the experiments of a paper in the simulator."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from drlctl.agents.heuristics import HEURISTICS
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.studies.replay.play import PLAYED_NAME, play
from drlctl.experiments.studies.replay.settings import FILE_NAME, Folder
from drlctl.runtime.files import write_json
from drlctl.runtime.progress import Progress
from drlctl.workflows.comparison.own_policies import import_policies


def run_replay(paper: Folder, policies: Sequence[str], *, root: Path, run_name: str | None = None, progress: Progress) -> RunFolder:
    """Play every experiment, with `policies` as further rows, and write replay.json into a run folder.  Raises what `play` raises."""
    factories = {**HEURISTICS, **import_policies(policies)}
    played = []
    for index, experiment in enumerate(paper.replay.experiments):
        progress(experiment.name, index / len(paper.replay.experiments))
        played.append(play(paper, experiment, factories, policies))
    folder = create_run(root, paper.name, seeds=[0], name=run_name)
    shutil.copyfile(paper.path / FILE_NAME, folder.path / FILE_NAME)
    write_json(folder.path / PLAYED_NAME, played)
    return folder
