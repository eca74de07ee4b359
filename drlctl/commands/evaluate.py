"""`drlctl evaluate`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import (
    InsecureOption,
    JsonOption,
    ModelOption,
    NameOption,
    OutOption,
    ProfileOption,
    RayOption,
    SetOption,
    WideOption,
)
from drlctl.console.completion import complete_bundle, complete_policy, complete_scenario

if TYPE_CHECKING:
    from drlctl.experiments.studies.policies.simulated import SimulatedSummary


def command(
    scenario: Annotated[
        list[str] | None,
        typer.Argument(
            help="A shipped scenario, or the path of a .toml file; several with --simulated [default: congested].",
            autocompletion=complete_scenario,
        ),
    ] = None,
    model: ModelOption = "",
    settings: SetOption = None,
    profile: ProfileOption = None,
    bundle: Annotated[
        list[Path] | None,
        typer.Option(
            "--bundle",
            help="Trained policy, as `drlctl train` writes it; may be repeated with --simulated, where bundles that differ only in their"
            " training seed are one policy [default: none].",
            autocompletion=complete_bundle,
        ),
    ] = None,
    address: Annotated[
        list[str] | None,
        typer.Option(
            help="Address of a running device, for a scenario of `drlctl profile --address`; those of edge and cloud may follow"
            " [default: start nodes on this host]."
        ),
    ] = None,
    insecure: InsecureOption = False,
    simulated: Annotated[bool, typer.Option("--simulated", help="Simulate hundreds of episodes in seconds, and start no nodes.")] = False,
    episodes: Annotated[int, typer.Option(min=2, help="With --simulated: number of episodes.")] = 200,
    ray: RayOption = "",
    policy: Annotated[
        list[str] | None,
        typer.Option(
            "--policy",
            help="Policy to run: a heuristic, `learned`, or your own as module:Class or FILE.py:Class; may be repeated."
            " Beside a training job also with a rule for tau, like 'greedy, tau 5' or 'greedy, adaptive tau'"
            " [default: eight live ones, with --simulated nearly all; beside a job, greedy with every rule].",
            autocompletion=complete_policy,
        ),
    ] = None,
    reference: Annotated[
        str | None,
        typer.Option(
            help="Policy with which the others are compared; with --simulated also `clairvoyant`, the bound that knows the future"
            " [default: `learned`, or without it the first --policy; with --simulated queue-price-tuned].",
            autocompletion=complete_policy,
        ),
    ] = None,
    seeds: Annotated[str, typer.Option(help="Seeds, separated by commas [default: the scenario's].")] = "",
    requests: Annotated[int | None, typer.Option(min=1, help="Requests per seed and policy [default: the scenario's].")] = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Compare policies live or in the simulator.

    A model without a profile is measured first.  Records, summary.json, report.html and plots/ go into the run's folder.  Exit
    code 1 if an episode failed.
    With --simulated, the command only prints tables; with --name it also writes them there as CSV and LaTeX.
    """
    import sys

    from drlctl.envs.scenario import load_scenario

    scenarios, bundles = scenario or ["congested"], bundle or []
    if simulated:
        if address:
            raise typer.BadParameter("--simulated uses no nodes; give only one of both", param_hint="--address")
        if seeds:
            raise typer.BadParameter("--simulated draws its own seeds; give --episodes", param_hint="--seeds")
        from drlctl.console.output import note, print_json
        from drlctl.experiments.studies.policies.simulated_table import print_simulated, write_simulated

        summaries = _simulated(scenarios, settings, model, profile, bundles, policy or [], reference, requests, episodes, ray)
        if name is not None:
            write_simulated(out / name, summaries)
            note(f"tables: {out / name}")
        if as_json:
            print_json(summaries)
        else:
            print_simulated(summaries, sys.stdout, wide=wide)
        return
    if len(scenarios) > 1 or len(bundles) > 1:
        raise typer.BadParameter("a live evaluation has one scenario and at most one bundle; add --simulated to compare several")
    chosen, only = load_scenario(scenarios[0], settings=settings), bundles[0] if bundles else None
    from drlctl.console.output import ProgressLine, note, print_json
    from drlctl.envs.simulation.supported import left_out_notice, not_modelled
    from drlctl.experiments.studies.policies.table import print_summary
    from drlctl.system.remote import find_nodes
    from drlctl.workflows.comparison.evaluation import evaluate_live, remote_pair
    from drlctl.workflows.comparison.own_policies import import_policies
    from drlctl.workflows.comparison.policies import bundled_model
    from drlctl.workflows.profiles.profiling import ensure_pair

    for line in left_out_notice(not_modelled(chosen)):
        note(line)
    chosen, fitting = (remote_pair if address else ensure_pair)(chosen, model or bundled_model(only), profile)
    nodes = find_nodes(address, chosen, insecure=insecure, profile=fitting) if address else None
    with ProgressLine() as progress:
        folder, summary = evaluate_live(
            chosen,
            fitting,
            bundle=only,
            names=tuple(policy or ()),
            own=import_policies(policy or ()),
            reference=reference,
            seeds=parse_seeds(seeds),
            num_requests=requests,
            root=out,
            name=name,
            nodes=nodes,
            progress=progress,
        )
    if as_json:
        print_json(summary)
    else:
        print_summary(summary, sys.stdout, wide=wide)
    if folder.report.exists():
        note(f"report: {folder.report}")
    else:
        from drlctl.runtime.extras import missing_extra

        note(str(missing_extra("report.html was not written, because it", "report")))
    note(f"run: {folder.path}")
    raise typer.Exit(1 if summary.failures else 0)


def _simulated(
    scenarios: list[str],
    settings: list[str] | None,
    model: str,
    profile: Path | None,
    bundles: list[Path],
    names: list[str],
    reference: str | None,
    num_requests: int | None,
    num_episodes: int,
    ray: str,
) -> list[SimulatedSummary]:
    from drlctl.console.output import ProgressLine
    from drlctl.envs.scenario import load_scenario
    from drlctl.runtime.errors import InvalidInput
    from drlctl.runtime.extras import require
    from drlctl.system.profiles import find_pair
    from drlctl.workflows.comparison.evaluation import with_evaluation
    from drlctl.workflows.comparison.policies import bundled_model
    from drlctl.workflows.comparison.simulation import evaluate_simulated

    if ray:
        require("ray")
    summaries = []
    for scenario in scenarios:
        chosen = with_evaluation(load_scenario(scenario, settings=settings), (), num_requests)
        found = find_pair(chosen, model or bundled_model(bundles[0] if bundles else None), profile)
        if found is None:
            option = f" --model {model}" if model else ""
            raise InvalidInput(f"{chosen.name} has no profile to simulate; measure one with `drlctl profile {scenario}{option}`")
        with ProgressLine() as progress:
            summaries.append(
                evaluate_simulated(
                    *found,
                    bundles=bundles,
                    names=names,
                    reference=reference,
                    num_episodes=num_episodes,
                    ray=ray,
                    progress=progress,
                )
            )
    return summaries


def parse_seeds(text: str) -> tuple[int, ...]:
    """Read `1001,1002`.  Raises a usage error for anything else."""
    try:
        return tuple(int(part) for part in text.split(",") if part.strip())
    except ValueError:
        raise typer.BadParameter(f"seeds are whole numbers separated by commas, got {text!r}", param_hint="--seeds") from None
