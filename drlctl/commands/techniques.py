"""`drlctl techniques`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import JsonOption, NameOption, OutOption, ScenarioArgument, WideOption
from drlctl.console.completion import complete_model


def command(
    scenario: ScenarioArgument = "calm",
    data: Annotated[
        str, typer.Option(help="Train a model on this first: a folder of IDX files, CIFAR batches or pictures [default: no training].")
    ] = "",
    model: Annotated[
        str,
        typer.Option(
            help="Model to measure; with --data the architecture to train [default: the scenario's; resnet-small].",
            autocompletion=complete_model,
        ),
    ] = "",
    variants: Annotated[
        str, typer.Option(help="With --data: variants to build, separated by commas [default: all that the architecture allows].")
    ] = "",
    epochs: Annotated[
        int, typer.Option(min=0, show_default=False, help="With --data: epochs of training [default: the architecture's].")
    ] = 0,
    technique: Annotated[
        list[str] | None, typer.Option("--technique", help="Technique to measure, like 'early exit'; may be repeated [default: all].")
    ] = None,
    seeds: Annotated[str, typer.Option(help="Seeds, separated by commas; each has a block of requests [default: 6 seeds].")] = "",
    requests: Annotated[
        int | None, typer.Option(min=1, help="Requests per block and setting [default: a sixth of the scenario's evaluation].")
    ] = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Measure each technique, off and on, on the same requests.

    The techniques are partition, early exits, confidence exits, compressed variants, codecs, caches, the input filter, dynamic batching,
    multi-tenancy and hand-over.  The table has latency, accuracy, energy (modelled), bytes, memory and leakage, and the simulator's
    error.  A model that was trained on --data before is not trained again.
    Records, techniques.json and techniques.html (extra `report`) go into the run's folder.  Exit code 1 if an episode failed.
    """
    from drlctl.envs.scenario import load_scenario

    chosen = load_scenario(scenario)
    from drlctl.commands.evaluate import parse_seeds
    from drlctl.commands.options import split_names
    from drlctl.console.output import ProgressLine, note, print_json
    from drlctl.experiments.output.terminal import print_grid, print_lines
    from drlctl.experiments.studies.techniques.effects import lost_notice
    from drlctl.experiments.studies.techniques.table import effect_grid, legend
    from drlctl.runtime.extras import installed
    from drlctl.runtime.models.spec.variant_names import BuildOptions
    from drlctl.workflows.modelling.building import choose_model
    from drlctl.workflows.profiles.profiling import scenario_of
    from drlctl.workflows.studies.techniques import show_techniques

    with ProgressLine() as progress:
        options = BuildOptions(variants=split_names(variants), epochs=epochs)
        chosen = scenario_of(chosen, choose_model(data, model, options, progress) or chosen.model, progress)
        folder, effects = show_techniques(
            chosen,
            names=tuple(technique or ()),
            seeds=parse_seeds(seeds),
            num_requests=requests,
            root=out,
            run_name=name,
            progress=progress,
        )
    if as_json:
        print_json(effects)
    else:
        print_lines(chosen.topology.emulation_notice())
        print_grid(effect_grid(effects), wide=wide)
        print_lines(["", *legend(effects), *lost_notice(effects)])
    if installed("report"):
        from drlctl.experiments.studies.techniques.page import write_technique_page

        note(f"page: {write_technique_page(folder, folder.load_scenario(), effects)}")
    note(f"run: {folder.path}")
    raise typer.Exit(1 if any(effect.lost for effect in effects) else 0)
