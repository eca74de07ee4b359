"""`drlctl levels`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import JsonOption, NameOption, OutOption, ScenarioArgument, WideOption


def command(
    scenario: ScenarioArgument = "levels",
    data: Annotated[
        str,
        typer.Option(help="Data to train and serve on: digits, or a folder of IDX or CIFAR files or pictures [default: the scenario's]."),
    ] = "",
    requests: Annotated[
        int | None, typer.Option(min=1, help="Requests at every level [default: those of one episode of the scenario's evaluation].")
    ] = None,
    rounds: Annotated[int | None, typer.Option(min=1, help="Training rounds [default: the scenario's].")] = None,
    clients: Annotated[
        int | None, typer.Option(min=1, help="Number of clients, each a device with its own data [default: the scenario's].")
    ] = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Compare the six levels of edge intelligence.

    The levels differ in where a network is trained and where it infers: from the cloud alone to each device alone.  The scenario's network
    is trained live in the cloud, by cloud and edge, by the edge, and by each device; then every level answers the same pictures.  The
    output has a table, and tests each claim about higher levels: less offloading, shorter paths, less transfer latency and WAN cost,
    more privacy, more compute latency and energy.
    Records, summary.json and levels.html (extra `report`) go into the run's folder.
    """
    from drlctl.commands.fit_options import as_settings
    from drlctl.console.output import ProgressLine, note, print_json
    from drlctl.envs.scenario import load_scenario
    from drlctl.experiments.output.terminal import print_grid, print_lines
    from drlctl.experiments.studies.levels.table import claim_lines, level_grid, level_legend
    from drlctl.runtime.extras import installed, require

    chosen = load_scenario(scenario, settings=[*as_settings(clients=clients, rounds=rounds, data=data), "topology.num_edges=1"])
    require("train")
    from drlctl.runtime.training.export import with_fitting_network
    from drlctl.workflows.studies.levels import open_folder, run_levels

    with ProgressLine() as progress:
        run = run_levels(
            chosen.of_fit(with_fitting_network(chosen.fit)),
            num_requests=requests or chosen.evaluation.num_requests,
            root=out,
            run_name=name,
            progress=progress,
        )
    if as_json:
        print_json(run)
    else:
        print_lines([run.info, *run.emulated, ""])
        print_grid(level_grid(run.levels), wide=wide)
        print_lines(["", *level_legend(), "", *claim_lines(run.findings), "", *run.notes])
    if installed("report"):
        from drlctl.experiments.studies.levels.page import write_level_page

        note(f"page: {write_level_page(open_folder(run), run.levels, run.findings, run.info, run.emulated, run.notes)}")
    note(f"run: {run.folder}")
