"""`drlctl demo`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import JsonOption, NameOption, OutOption, SeedOption, SetOption, WideOption
from drlctl.console.completion import complete_scenario


def command(
    scenario: Annotated[
        str, typer.Option(help="A shipped scenario, or the path of a .toml file.", autocompletion=complete_scenario)
    ] = "congested",
    settings: SetOption = None,
    quick: Annotated[bool, typer.Option("--quick", help="Train little and run one short episode per policy, to see it work.")] = False,
    seed: SeedOption = 0,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Build, measure, train, serve and compare, in one go.

    Builds the scenario's model, measures it on device, edge and cloud, trains a policy in the simulator, serves it, and compares it live
    with eight others.  Exit code 1 if an episode failed.
    """
    import sys

    from drlctl.console.output import note, print_json
    from drlctl.envs.scenario import load_scenario
    from drlctl.experiments.studies.policies.table import print_summary
    from drlctl.runtime.extras import require
    from drlctl.runtime.host.platforms import require_posix

    chosen = load_scenario(scenario, settings=settings)
    require_posix()
    require("train", "report")
    from drlctl.workflows.demo import quickened, run_demo

    result = run_demo(quickened(chosen) if quick else chosen, out, seed=seed, name=name)
    if as_json:
        print_json(result)
    else:
        print_summary(result.summary, sys.stdout, wide=wide)
    if quick:
        note("this quick run shows that everything works, and not how good the policy is: leave out --quick for that")
    note(f"report: {result.report}")
    note(f"serve the policy: drlctl serve {result.bundle}")
    raise typer.Exit(1 if result.summary.failures else 0)
