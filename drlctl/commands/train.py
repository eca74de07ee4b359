"""`drlctl train`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from drlctl.commands.options import (
    JsonOption,
    ModelOption,
    ProfileOption,
    RayOption,
    ScenarioOrSiteArgument,
    SeedOption,
    SetOption,
    TimestepsOption,
    as_options,
)
from drlctl.console.output import ProgressLine, note, print_json, print_text

if TYPE_CHECKING:
    from drlctl.workflows.training.measured_site import MeasuredSite
    from drlctl.workflows.training.policy_training import Trained, Training


def command(
    scenario: ScenarioOrSiteArgument = "",
    site: Annotated[
        bool, typer.Option("--site", help="Train for the machines, links and load that the site's controller has seen; run it on its host.")
    ] = False,
    model: ModelOption = "",
    profile: ProfileOption = None,
    algo: Annotated[Literal["ppo", "dqn"], typer.Option(help="Learning algorithm.")] = "ppo",
    n_timesteps: TimestepsOption = None,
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
    """Train an offloading policy in the simulator.

    The best policy so far is kept as OUT/bundle, for `drlctl evaluate`, `up` and `serve`; with --seeds, as OUT/seed-0/bundle and so on.
    A model without a profile is measured first.  `--set training.settings.learning_rate=1e-3` changes a setting of the algorithm.

    With --site, nothing is measured, and no scenario is needed.  `drlctl release --bundle` then rolls the policy out.
    """
    from drlctl.agents.training.configs import config_of
    from drlctl.envs.scenario import load_scenario, with_settings
    from drlctl.runtime.extras import require

    if site and (model or profile or resume):
        raise typer.BadParameter(
            "it uses the model in use and the latest requests; leave out --model, --profile and --resume", param_hint="--site"
        )
    found = _measured(scenario) if site else None
    chosen = (
        with_settings(found.pair.scenario, settings) if found is not None else load_scenario(scenario or "congested", settings=settings)
    )
    config = config_of(algo, chosen.training.settings)
    require("train", *(extra for extra, wanted in {"tensorboard": tensorboard, "ray": ray}.items() if wanted))
    from drlctl.agents.tuning.queue_factors import with_queue_factors
    from drlctl.envs.simulation.supported import training_notice
    from drlctl.serving.generalist import general_cost_model
    from drlctl.workflows.profiles.profiling import ensure_pair
    from drlctl.workflows.training.policy_training import Training

    folder = _folder(out, resume=resume, overwrite=overwrite)
    chosen, fitting = (chosen, found.pair.profile) if found is not None else ensure_pair(chosen, model, profile)
    decisions = general_cost_model(found.reference, chosen).decisions if found is not None else None
    note(*training_notice(chosen))
    training = Training(
        scenario=with_queue_factors(chosen, fitting, decisions),
        profile=fitting,
        algo=algo,
        seed=seed,
        timesteps=n_timesteps,
        config=config,
        tensorboard=tensorboard,
        decisions=decisions,
    )
    place = f"--site {scenario}".strip() if site else scenario or "congested"
    source = place + as_options(settings)
    release = f"release --site {scenario}" if scenario else "release"
    _train(training, seeds, folder, ray, source, release if site else "", as_json=as_json)


def _measured(folder: str) -> MeasuredSite:
    """The site as its controller has seen it.  Prints what was found."""
    from drlctl.serving.site.folder import site_dir
    from drlctl.workflows.training.measured_site import measured_site, site_requests

    site = Path(folder) if folder else site_dir()
    with ProgressLine() as progress:
        requests = site_requests(site)
        progress("testing codecs on the model's examples", 0.0)
        found = measured_site(site, requests)
    first, *parts = found.describe()
    note(f"training for {first}:", *(f"  {line}" for line in parts))
    return found


def _folder(out: Path, *, resume: bool, overwrite: bool) -> Path:
    """The folder for a training.  An earlier result in it is replaced only with `overwrite`."""
    from drlctl.workflows.training.policy_training import forget_checkpoints, free_folder, has_result

    if resume:
        if not has_result(out):
            raise typer.BadParameter(f"{out} has no training to continue; --out chooses the folder", param_hint="--resume")
        return out
    if overwrite:
        forget_checkpoints(out)
        return out
    free = free_folder(out)
    if free != out:
        note(f"{out} has an earlier result, so this one goes to {free}")
    return free


def _train(training: Training, num_seeds: int, out: Path, ray: str, source: str, release: str, *, as_json: bool) -> None:
    """Train with each seed, and print the costs.

    For the next command, `source` is the scenario with its settings, and `release` the command for a site; empty without one.
    """
    from drlctl.agents.learned.hardware import hardware_of
    from drlctl.envs.simulation.supported import not_trained_on
    from drlctl.workflows.training.policy_training import train_seeds

    with ProgressLine() as progress:
        results = train_seeds(training, range(training.seed, training.seed + num_seeds), out, ray, progress)
    if as_json:
        shown = [
            {
                "bundle": one.bundle,
                "digest": one.digest,
                "scores": one.scores,
                "is_rule": one.is_rule,
                "seconds": one.seconds,
                "not_modelled": not_trained_on(training.scenario),
            }
            for one in results
        ]
        print_json(shown[0] if num_seeds == 1 else shown)
    elif release:
        _print_results(release, results)
    elif training.profile.of_running_nodes:
        for line in hardware_of(training.scenario, training.profile).describe():
            note(f"trained for {line}")
        _print_results(f"evaluate {source} --address DEVICE", results)
    else:
        _print_results(f"up {source}", results)


def _print_results(next_command: str, results: list[Trained]) -> None:
    """The costs, and the next command."""
    from drlctl.agents.learned.bundle import VARIED
    from drlctl.experiments.output.terminal import print_grid
    from drlctl.experiments.results.metrics import saving_text
    from drlctl.workflows.training.policy_training import seeds_table

    best = min(results, key=lambda trained: trained.scores["learned"])
    if len(results) == 1:
        note(f"bundle: {best.bundle}")
        costs = f"learned {best.scores['learned']:.4f}, queue price {best.scores['queue-price']:.4f}, greedy {best.scores['greedy']:.4f}"
        saving = saving_text(best.gain_fraction, "the queue price's cost")
        print_text(f"mean cost per request in the simulator: {costs}; learned {saving}")
        if learned := best.scores.get(f"learned{VARIED}"):
            print_text(f"with other links and loads: learned {learned:.4f}, queue price {best.scores[f'queue-price{VARIED}']:.4f}")
    else:
        print_text("mean cost per request in the simulator")
        print_grid(seeds_table(results))
    for trained in results:
        if trained.is_rule:
            print_text(f"{trained.bundle} decides as the tuned queue price, because no network clearly cost less")
    print_text(f"next: drlctl {next_command} --bundle {best.bundle}")
