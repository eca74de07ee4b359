"""`drlctl fit`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.fit_options import as_settings, load_job_scenario, refuse_between
from drlctl.commands.options import JsonOption, NameOption, OutOption, ScenarioArgument, SetOption, StateOption, WideOption

if TYPE_CHECKING:
    from drlctl.experiments.studies.fit.run import FitRun


def command(
    context: typer.Context,
    scenario: ScenarioArgument = "calm",
    clients: Annotated[
        int | None, typer.Option(min=1, help="Number of clients, each a device with its own data [default: the scenario's].")
    ] = None,
    architecture: Annotated[
        str, typer.Option(help="federated, hierarchical, centralised, gossip, split or local [default: the scenario's].")
    ] = "",
    rounds: Annotated[int | None, typer.Option(min=1, help="Number of training rounds [default: the scenario's].")] = None,
    tau: Annotated[
        str, typer.Option(help="Local steps per round: a number, or adaptive (Wang et al., JSAC 2019) [default: the scenario's].")
    ] = "",
    data: Annotated[
        str, typer.Option(help="Data: digits, a folder of IDX or CIFAR files or pictures, or sensors:ARCHIVE [default: the scenario's].")
    ] = "",
    seed: Annotated[
        int | None, typer.Option(min=0, help="Seed of the first weights, the partition and the minibatches [default: the scenario's].")
    ] = None,
    settings: SetOption = None,
    compare: Annotated[bool, typer.Option("--compare", help="Run every architecture and technique, and print one table.")] = False,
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
    from drlctl.console.output import ProgressLine, note
    from drlctl.experiments.studies.fit.variants import every_variant
    from drlctl.runtime.extras import installed
    from drlctl.workflows.jobs.fitting import fit, how_to_go_on, run_jobs
    from drlctl.workflows.jobs.fitting import resume as go_on

    given = {name for name in context.params if getattr(context.get_parameter_source(name), "name", "") == "COMMANDLINE"}
    options = as_settings(clients=clients, architecture=architecture, rounds=rounds, tau=tau, data=data, seed=seed)
    refuse_between(given, settings or ())
    chosen = load_job_scenario(scenario, [*options, *(settings or ())])
    unfinished: list[FitRun] = []
    try:
        with ProgressLine() as progress:
            if running:
                run = run_jobs(chosen.fit, state, progress)
            elif resume is not None:
                run = go_on(resume, progress, unfinished.append)
            else:
                jobs = every_variant(chosen.fit) if compare else (chosen.fit,)
                run = fit(chosen, jobs, root=out, run_name=name, progress=progress, on_unfinished=unfinished.append)
    except BaseException:
        for ended_early in unfinished:
            if ended_early.jobs:
                _show(ended_early, as_json, wide)
            note(how_to_go_on(ended_early))
        raise
    _show(run, as_json, wide)
    if run.folder and len(run.jobs) > 1 and installed("report"):
        from drlctl.experiments.results.runs import RunFolder
        from drlctl.experiments.studies.fit.page import write_fit_page

        note(f"page: {write_fit_page(RunFolder(Path(run.folder)), run)}")
    if run.folder and not as_json:
        note(f"run: {run.folder}")


def _show(run: FitRun, as_json: bool, wide: bool) -> None:
    from drlctl.console.output import print_json
    from drlctl.experiments.studies.fit.run import print_run

    if as_json:
        print_json(run)
    else:
        print_run(run, wide=wide)
