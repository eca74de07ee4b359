"""`drlctl evaluate`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import (
    JsonOption,
    ModelOption,
    NameOption,
    OutOption,
    ProfileOption,
    RayOption,
    SetOption,
    WideOption,
)
from drlctl.commands.report import show_run
from drlctl.console.completion import complete_bundle, complete_policy, complete_scenario
from drlctl.console.output import ProgressLine, note, show

NUM_EPISODES = 200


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
    simulated: Annotated[bool, typer.Option("--simulated", help="Simulate hundreds of episodes in seconds, and start no nodes.")] = False,
    episodes: Annotated[
        int | None,
        typer.Option(min=2, help=f"With --simulated: number of episodes [default: {NUM_EPISODES}, fewer with several devices]."),
    ] = None,
    ray: RayOption = "",
    policy: Annotated[
        list[str] | None,
        typer.Option(
            "--policy",
            help="Policy to run: a heuristic, `learned`, or your own as module:Class or FILE.py:Class; may be repeated."
            " Beside a training job also with a rule for tau, like 'greedy, tau 5'; the rules 'best fixed tau', 'adaptive tau',"
            " 'decreasing tau' and 'threshold tau' are tuned in the simulator"
            " [default: eight live ones, with --simulated nearly all; beside a job, queue-price with these four].",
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

    summary.json, tables/, report.html and plots/ go into the run's folder, and a live run adds its records.  Before a live run, a model
    without a profile is measured.  Exit code 1 if an episode failed.
    With --simulated, all policies run in the same simulator: the compiled one if it can run them all, else the slower event-driven one.
    """
    scenarios = scenario or ["congested"]
    bundles = bundle or []
    if simulated and address:
        raise typer.BadParameter("--simulated uses no nodes; give only one of both", param_hint="--address")
    if simulated and seeds:
        raise typer.BadParameter("--simulated draws its own seeds; give --episodes", param_hint="--seeds")
    if not simulated and (episodes or ray):
        raise typer.BadParameter("--episodes and --ray need --simulated; a live evaluation has one episode for each of --seeds")
    if not simulated and (len(scenarios) > 1 or len(bundles) > 1):
        raise typer.BadParameter("a live evaluation has one scenario and at most one bundle; add --simulated to compare several")

    from drlctl.envs.live.remote import find_nodes
    from drlctl.envs.scenario import load_scenario
    from drlctl.envs.simulation.supported import left_out_notice, not_modelled
    from drlctl.experiments.output.report import Report, Section
    from drlctl.experiments.output.tables import write_tables
    from drlctl.experiments.studies.policies.tables import scenarios_grid
    from drlctl.runtime.extras import require
    from drlctl.workflows.comparison.evaluation import evaluate_live, remote_pair, with_evaluation
    from drlctl.workflows.comparison.policies import bundled_model
    from drlctl.workflows.comparison.simulation import evaluate_simulated, simulated_pair
    from drlctl.workflows.profiles.profiling import ensure_pair

    chosen = [with_evaluation(load_scenario(each, settings=settings), parse_seeds(seeds), requests) for each in scenarios]
    model = model or bundled_model(bundles[0] if bundles else None)
    names = policy or []
    if not simulated:
        note(*left_out_notice(not_modelled(chosen[0])))
        pair = (remote_pair if address else ensure_pair)(chosen[0], model, profile)
        nodes = find_nodes(address, pair.scenario, profile=pair.profile) if address else None
        with ProgressLine() as progress:
            folder, summary = evaluate_live(
                *pair,
                bundle=bundles[0] if bundles else None,
                names=names,
                reference=reference,
                root=out,
                name=name,
                nodes=nodes,
                progress=progress,
            )
        show_run(folder, wide=wide, as_json=as_json)
        raise typer.Exit(1 if summary.failures else 0)

    if ray:
        require("ray")
    shared = out / name if name is not None and len(chosen) > 1 else None
    summaries = []
    for pair in [simulated_pair(each, model, profile) for each in chosen]:
        with ProgressLine() as progress:
            folder, summary = evaluate_simulated(
                *pair,
                bundles=bundles,
                names=names,
                reference=reference,
                num_episodes=episodes or pair.scenario.episodes_like(NUM_EPISODES),
                root=shared or out,
                name=None if shared else name,
                ray=ray,
                progress=progress,
            )
        show_run(folder, wide=wide, as_json=as_json, quiet=as_json)
        summaries.append(summary)
    report = Report("", [Section("", [scenarios_grid(summaries)] if len(summaries) > 1 else [])])
    if shared is not None:
        write_tables(report, shared)
    show(summaries, report, wide=wide, as_json=as_json)


def parse_seeds(text: str) -> tuple[int, ...]:
    """Read `1001,1002`.  Raises a usage error for anything else."""
    try:
        return tuple(int(part) for part in text.split(",") if part.strip())
    except ValueError:
        raise typer.BadParameter(f"seeds are whole numbers separated by commas, got {text!r}", param_hint="--seeds") from None
