"""`drlctl train`."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import (
    JsonOption,
    ModelOption,
    ProfileOption,
    RayOption,
    ScenarioArgument,
    SeedOption,
    SetOption,
    TimestepsOption,
)

if TYPE_CHECKING:
    from drlctl.workflows.training.policy_training import Trained


class AlgorithmName(StrEnum):
    """Learning algorithms."""

    ppo = "ppo"
    dqn = "dqn"


AlgorithmOption = Annotated[AlgorithmName, typer.Option(help="Learning algorithm.")]


def command(
    scenario: ScenarioArgument = "congested",
    model: ModelOption = "",
    profile: ProfileOption = None,
    algo: AlgorithmOption = AlgorithmName.ppo,
    n_timesteps: TimestepsOption = None,
    n_envs: Annotated[
        int | None, typer.Option("--n-envs", min=1, help="Number of environments simulated at once [default: the scenario's].")
    ] = None,
    settings: SetOption = None,
    seed: SeedOption = 0,
    seeds: Annotated[int, typer.Option("--seeds", min=1, help="Train this many policies, with the seeds from --seed on.")] = 1,
    out: Annotated[
        Path,
        typer.Option(
            help="Folder for the bundle, the learning curve and the checkpoint. If it has a result, the next free one: OUT-2, ..."
        ),
    ] = Path("runs/train"),
    resume: Annotated[
        bool, typer.Option("--resume", help="Continue the training in --out from its last checkpoint; give the same options as before.")
    ] = False,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Replace the earlier result in --out.")] = False,
    tensorboard: Annotated[
        bool, typer.Option("--tensorboard", help="Write a log for `tensorboard --logdir runs`; needs the extra `tensorboard`.")
    ] = False,
    ray: RayOption = "",
    as_json: JsonOption = False,
) -> None:
    """Train a policy for a scenario in the simulator.

    The best policy so far is kept as OUT/bundle, for `drlctl evaluate`, `up` and `serve`; with --seeds, as OUT/seed-0/bundle and so on.
    A model without a profile is measured first.
    """
    from drlctl.agents.training.configs import config_of
    from drlctl.console.output import ProgressLine, note, print_json
    from drlctl.envs.scenario import load_scenario
    from drlctl.runtime.extras import require

    chosen, config = load_scenario(scenario), config_of(algo.value, settings or ())
    require("train", *(["tensorboard"] if tensorboard else []), *(["ray"] if ray else []))
    from drlctl.agents.learned.hardware import hardware_of
    from drlctl.agents.tuning.queue_factors import with_queue_factors
    from drlctl.envs.simulation.supported import not_trained_on, training_notice
    from drlctl.workflows.profiles.profiling import ensure_pair
    from drlctl.workflows.training.policy_training import Training, forget_checkpoints, free_folder, has_result, train_seeds

    if resume and not has_result(out):
        raise typer.BadParameter(f"{out} has no training to continue; --out chooses the folder", param_hint="--resume")
    if not (resume or overwrite) and has_result(out):
        before, out = out, free_folder(out)
        note(f"{before} has an earlier result, so this one goes to {out}")
    if overwrite and not resume:
        forget_checkpoints(out)
    chosen, fitting = ensure_pair(chosen, model, profile)

    for line in training_notice(chosen):
        note(line)
    training = Training(
        scenario=with_queue_factors(chosen, fitting),
        profile=fitting,
        algo=algo.value,
        timesteps=n_timesteps,
        num_envs=n_envs,
        config=config,
        tensorboard=tensorboard,
    )
    with ProgressLine() as progress:
        results = train_seeds(training, range(seed, seed + seeds), out, ray, progress)
    if as_json:
        shown = [
            {
                "bundle": one.bundle,
                "digest": one.digest,
                "scores": one.scores,
                "is_rule": one.is_rule,
                "seconds": one.seconds,
                "not_modelled": not_trained_on(chosen),
            }
            for one in results
        ]
        print_json(shown[0] if seeds == 1 else shown)
    else:
        if fitting.of_running_nodes:
            for line in hardware_of(chosen, fitting).describe():
                note(f"trained for {line}")
        _print_results(f"evaluate {scenario} --address DEVICE" if fitting.of_running_nodes else f"up {scenario}", results)


def _print_results(next_command: str, results: list[Trained]) -> None:
    """The costs, and the next command."""
    from drlctl.console.output import note, print_text
    from drlctl.experiments.output.terminal import print_grid
    from drlctl.experiments.results.metrics import saving_text
    from drlctl.workflows.training.policy_training import seeds_table

    best = min(results, key=lambda trained: trained.scores["learned"])
    if len(results) == 1:
        note(f"bundle: {best.bundle}")
        costs = f"learned {best.scores['learned']:.4f}, queue price {best.scores['queue-price']:.4f}, greedy {best.scores['greedy']:.4f}"
        saving = saving_text(best.gain_fraction, "the queue price's cost")
        print_text(f"mean cost per request in the simulator: {costs}; learned {saving}")
    else:
        print_text("mean cost per request in the simulator")
        print_grid(seeds_table(results))
    for trained in results:
        if trained.is_rule:
            print_text(f"{trained.bundle} decides as the tuned queue price, because no network clearly cost less")
    print_text(f"next: drlctl {next_command} --bundle {best.bundle}")
