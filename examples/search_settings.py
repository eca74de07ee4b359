"""Search settings of PPO with Optuna (`pip install optuna`).

Run it again, or in several processes, to add trials to the same search.
"""

import argparse
from pathlib import Path

import optuna

import drlctl

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("scenario", nargs="?", default="congested")
parser.add_argument("--trials", type=int, default=30)
parser.add_argument(
    "--timesteps", type=int, help="decisions of each training; by default the scenario's"
)
parser.add_argument("--out", type=Path, default=Path("runs/search"))
arguments = parser.parse_args()


def format_settings(values: dict[str, float]) -> list[str]:
    """Write settings of the algorithm as `--set` takes them."""
    return [f"training.settings.{name}={value}" for name, value in values.items()]


def measure_saving(trial: optuna.Trial) -> float:
    """Train once, and return the saving against the queue price on held-out episodes."""
    trial.suggest_float("learning_rate", 3e-4, 1e-2, log=True)
    trial.suggest_float("entropy_coefficient", 1e-4, 0.05, log=True)
    trial.suggest_categorical("gamma", [0.9, 0.95, 0.97, 0.99])
    trial.suggest_categorical("n_epochs", [1, 2, 4])
    scenario = drlctl.load_scenario(arguments.scenario, settings=format_settings(trial.params))
    result = drlctl.train(
        scenario, timesteps=arguments.timesteps, out=arguments.out / f"trial-{trial.number}"
    )
    return result.gain_fraction


arguments.out.mkdir(parents=True, exist_ok=True)
storage = f"sqlite:///{arguments.out}/study.db"
study = optuna.create_study(
    storage=storage, study_name=arguments.scenario, direction="maximize", load_if_exists=True
)
study.optimize(measure_saving, n_trials=arguments.trials)

options = " ".join(f"--set {setting}" for setting in format_settings(study.best_params))
print(
    f"the best of {len(study.trials)} trials saves {study.best_value:.1%}; check it with other"
    " seeds:"
)
print(f"drlctl train {arguments.scenario} {options} --seed 1 --seeds 5")
