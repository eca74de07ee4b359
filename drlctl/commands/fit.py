"""`drlctl fit`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.fit_options import (
    ClientsOption,
    DataOption,
    JobSeedOption,
    RoundsOption,
    TauOption,
    as_settings,
    load_job_scenario,
    refuse_between,
)
from drlctl.commands.options import JsonOption, NameOption, OutOption, ScenarioArgument, SetOption, StateOption, WideOption
from drlctl.commands.report import show_run
from drlctl.console.output import ProgressLine, note, show

if TYPE_CHECKING:
    from drlctl.experiments.studies.fit.run import FitRun


def command(
    context: typer.Context,
    scenario: ScenarioArgument = "calm",
    clients: ClientsOption = None,
    architecture: Annotated[
        str, typer.Option(help="federated, hierarchical, centralised, gossip, split or local [default: the scenario's].")
    ] = "",
    rounds: RoundsOption = None,
    tau: TauOption = "",
    data: DataOption = "",
    seed: JobSeedOption = None,
    settings: SetOption = None,
    resume: Annotated[Path | None, typer.Option(help="Folder of an interrupted run to continue [default: none].")] = None,
    running: Annotated[bool, typer.Option("--running", help="Train on the system that `drlctl up` runs, beside its requests.")] = False,
    state: StateOption = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Train a neural network on the data of the nodes.

    Training is federated, hierarchical, centralised, by gossip, split, or local.  The command starts a cloud, edges and a device per client
    as processes, each with its own data, and counts the bytes that cross the scenario's links.  Nodes save their state, so --resume
    continues after a crash.  Energy is modelled; slow tiers and links are emulated, as in the scenario.

    --set changes all other keys of the scenario's [fit] and [topology], like fit.compressor=qsgd8 or topology.num_edges=2.
    """
    from drlctl.workflows.jobs import fitting

    given = {name for name in context.params if getattr(context.get_parameter_source(name), "name", "") == "COMMANDLINE"}
    options = as_settings(clients=clients, architecture=architecture, rounds=rounds, tau=tau, data=data, seed=seed)
    refuse_between(given, settings or ())
    chosen = load_job_scenario(scenario, [*options, *(settings or ())])
    if running:
        run_and_show(lambda progress, on_unfinished: fitting.fit_on_running(chosen.fit, state, progress), wide=wide, as_json=as_json)
    elif resume is not None:
        run_and_show(partial(fitting.resume, resume), wide=wide, as_json=as_json)
    else:
        run_and_show(partial(fitting.fit, chosen, (chosen.fit,), root=out, run_name=name), wide=wide, as_json=as_json)


def run_and_show(start: Callable[..., FitRun], *, wide: bool, as_json: bool) -> None:
    """Call `start(progress=, on_unfinished=)` and show its jobs.  If it ends early, show the finished ones and how to continue."""
    from drlctl.experiments.results.runs import RunFolder
    from drlctl.experiments.studies.fit.report import fit_report
    from drlctl.workflows.jobs.fitting import how_to_go_on

    unfinished: list[FitRun] = []
    try:
        with ProgressLine() as progress:
            run = start(progress=progress, on_unfinished=unfinished.append)
    except BaseException:
        for ended_early in unfinished:
            if ended_early.jobs:
                show(ended_early, fit_report(ended_early, {}), wide=wide, as_json=as_json)
            note(how_to_go_on(ended_early))
        raise
    if run.folder:
        show_run(RunFolder(Path(run.folder)), wide=wide, as_json=as_json)
    else:
        show(run, fit_report(run, {}), wide=wide, as_json=as_json)
