"""`drlctl tune`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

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
    WideOption,
)
from drlctl.commands.train import AlgorithmName, AlgorithmOption

NUM_SHOWN = 5


def command(
    scenario: ScenarioArgument = "congested",
    model: ModelOption = "",
    profile: ProfileOption = None,
    algo: AlgorithmOption = AlgorithmName.ppo,
    trials: Annotated[int, typer.Option(min=1, help="Number of trainings with other settings.")] = 30,
    n_timesteps: TimestepsOption = None,
    settings: SetOption = None,
    seed: SeedOption = 0,
    storage: Annotated[
        str,
        typer.Option(help="Address of Optuna's storage. A study that exists there goes on [default: sqlite:///OUT/study.db]."),
    ] = "",
    study: Annotated[str, typer.Option(help="Name of the study in the storage [default: scenario, model and algorithm].")] = "",
    out: Annotated[Path, typer.Option(help="Folder for the trials; each leaves a bundle.")] = Path("runs/tune"),
    ray: RayOption = "",
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Search the learning algorithm's settings with Optuna.

    Settings that --set gives are kept.  The first trial has the default settings.  Run the same command again for more trials.
    """
    from drlctl.agents.training.configs import config_of
    from drlctl.console.output import ProgressLine, note, print_json, print_text
    from drlctl.envs.scenario import load_scenario
    from drlctl.runtime.extras import require

    chosen, config = load_scenario(scenario), config_of(algo.value, settings or ())
    require("train", "tune", *(["ray"] if ray else []))
    from drlctl.agents.tuning.queue_factors import with_queue_factors
    from drlctl.experiments.output.terminal import print_grid
    from drlctl.workflows.profiles.profiling import ensure_pair
    from drlctl.workflows.training.policy_training import Training
    from drlctl.workflows.training.tuning import open_study, trials_table, tune

    chosen, fitting = ensure_pair(chosen, model, profile)
    out.mkdir(parents=True, exist_ok=True)
    name, address = study or f"{chosen.name}-{chosen.model}-{algo.value}", storage or f"sqlite:///{out}/study.db"
    opened = open_study(address, name, seed)
    note(f"study {name} in {address}, which has {len(opened.trials)} trials")
    chosen = with_queue_factors(chosen, fitting)
    training = Training(scenario=chosen, profile=fitting, algo=algo.value, seed=seed, timesteps=n_timesteps, config=config)
    fixed = [setting.partition("=")[0] for setting in settings or ()]
    with ProgressLine() as progress:
        found = tune(opened, training, trials, out / name, fixed=fixed, ray=ray, progress=progress)
    best = [f"{setting}={value:.4g}" for setting, value in found[0].params.items()]
    if as_json:
        print_json(
            {"storage": address, "study": name, "cost": found[0].value, "settings": [*(settings or ()), *best], "trials": len(found)}
        )
        return
    print_text(f"mean cost per request in the simulator, the best {min(NUM_SHOWN, len(found))} of {len(found)} trials")
    print_grid(trials_table(found[:NUM_SHOWN]), wide=wide)
    chosen_settings = " ".join(f"--set {setting}" for setting in [*(settings or ()), *best])
    print_text(f"next: drlctl train {scenario} --algo {algo.value} --seeds 5 --seed {seed + 1} {chosen_settings}")
