"""`drlctl replay`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import JsonOption, WideOption
from drlctl.console.completion import complete_policy


def command(
    name: Annotated[str, typer.Argument(help="A shipped replay, or a folder with a replay.toml [default: list the shipped ones].")] = "",
    tables: Annotated[
        Path | None,
        typer.Option(envvar="DRLCTL_TABLES", help="Folder of the paper's tables, which do not come with drlctl [default: none]."),
    ] = None,
    policy: Annotated[
        list[str] | None,
        typer.Option(
            "--policy",
            help="Further policy to compare with the paper: a heuristic, or your own as module:factory; may be repeated [default: greedy].",
            autocompletion=complete_policy,
        ),
    ] = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Replay a paper's experiments in the simulator.

    They use the paper's own measurements.  The published figures are printed beside the simulated ones, with drlctl's policies as further
    rows.
    """
    from drlctl.console.output import ProgressLine, print_json, print_text
    from drlctl.experiments.studies.replay.settings import load_replay, shipped_replays

    if not name:
        for shipped in shipped_replays():
            replay = load_replay(shipped).replay
            print_text(f"{shipped}: {replay.title}; tables: {replay.tables_from}")
        return
    folder = load_replay(name, tables)
    from drlctl.agents.heuristics import HEURISTICS
    from drlctl.experiments.output.terminal import print_grid
    from drlctl.experiments.studies.replay.outcome import grid, verdicts
    from drlctl.experiments.studies.replay.play import play
    from drlctl.workflows.comparison.own_policies import import_policies

    factories = {**HEURISTICS, **import_policies(policy or ())}
    experiments = folder.replay.experiments
    with ProgressLine() as progress:
        played = []
        for index, experiment in enumerate(experiments):
            progress(experiment.name, index / len(experiments))
            played.append(play(folder, experiment, factories, policy or ()))
    if as_json:
        print_json(played)
        return
    print_text(folder.replay.title)
    print_text(folder.replay.paper)
    for each in played:
        print_text()
        print_text(each.name)
        print_grid(grid(each), wide=wide)
    print_text()
    for line in (line for each in played for line in verdicts(each)):
        print_text(line)
    if folder.replay.assumptions:
        print_text()
        print_text("Assumptions:")
    for line in folder.replay.assumptions:
        print_text(f"  {line}")
