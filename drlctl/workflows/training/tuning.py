"""`drlctl train --trials` as a function: search settings of a learning algorithm with Optuna."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from drlctl.agents.training.configs import Algorithm
from drlctl.experiments.output.report import Grid
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.progress import Progress
from drlctl.workflows.spread import Part, spread
from drlctl.workflows.training.policy_training import Trained, Training, forget_checkpoints, train_part

if TYPE_CHECKING:
    from optuna import Study
    from optuna.distributions import BaseDistribution
    from optuna.trial import FrozenTrial

RANGES: dict[Algorithm, dict[str, tuple[float, float]]] = {
    "ppo": {"learning_rate": (3e-4, 1e-2), "entropy_coefficient": (1e-4, 0.05), "kappa": (5.0, 30.0)},
    "dqn": {"learning_rate": (1e-4, 5e-3), "exploration_sharpness": (2.0, 40.0)},
}
"""Settings that are drawn on a logarithmic scale, with their ranges."""
CHOICES: dict[Algorithm, dict[str, tuple[float, ...]]] = {
    "ppo": {"gamma": (0.9, 0.95, 0.97, 0.99), "gae_lambda": (0.4, 0.7, 0.9), "n_steps": (12, 24, 48, 96), "n_epochs": (1, 2, 4)},
    "dqn": {"gamma": (0.9, 0.95, 0.97, 0.99), "gradient_steps": (1, 2, 4), "target_update_interval": (1000, 4000, 16000)},
}
"""Settings that have one of a few values."""


def open_study(storage: str, name: str, seed: int) -> Study:
    """Open a study, or create it.  Raises InvalidInput if the storage cannot be used."""
    import optuna
    from sqlalchemy.exc import SQLAlchemyError

    optuna.logging.set_verbosity(optuna.logging.WARNING)
    try:
        study = optuna.create_study(storage=storage, study_name=name, load_if_exists=True)
    except (SQLAlchemyError, ImportError) as exc:
        text = str(exc).partition("\n")[0]
        raise InvalidInput(f"the storage {storage} cannot be used: {text}; an address is like sqlite:///runs/study.db") from exc
    study.sampler = optuna.samplers.TPESampler(seed=seed + len(study.trials))  # a resumed study does not draw the same again
    return study


def tune(
    study: Study, training: Training, num_trials: int, out: Path, *, fixed: Sequence[str], ray: str, progress: Progress
) -> list[FrozenTrial]:
    """Run further trials of the study, and return all that are complete, the cheapest first.

    A trial is a training with other settings than `training`, except those in `fixed`.  Its value is the cost on the held-out episodes.
    Raises what `spread` raises.
    """
    space = search_space(training.algo, fixed)
    running = dict[str, Any]()

    def trials() -> Iterator[Part]:
        for _ in range(num_trials):
            trial = study.ask(space)
            part = Part(f"trial {trial.number}", _with(training, trial.params), out / f"trial-{trial.number}")
            forget_checkpoints(out / f"trial-{trial.number}")
            running[part.name] = trial
            yield part

    if not study.trials:
        study.enqueue_trial({name: getattr(training.config, name) for name in space})  # the settings that it has to beat
    for part, trained in spread(train_part, trials(), num_parts=num_trials, ray=ray, progress=progress):
        assert isinstance(trained, Trained)
        study.tell(running.pop(part.name), trained.scores["learned"])
    complete = [trial for trial in study.trials if trial.value is not None]
    return sorted(complete, key=lambda trial: trial.value or 0.0)


def search_space(algo: Algorithm, fixed: Sequence[str]) -> dict[str, BaseDistribution]:
    """The distributions of the settings that are searched: those of RANGES and CHOICES that are not fixed."""
    from optuna.distributions import CategoricalDistribution, FloatDistribution

    ranges = {name: FloatDistribution(low, high, log=True) for name, (low, high) in RANGES[algo].items() if name not in fixed}
    return ranges | {name: CategoricalDistribution(values) for name, values in CHOICES[algo].items() if name not in fixed}


def _with(training: Training, settings: dict[str, Any]) -> Training:
    assert training.config is not None
    return msgspec.structs.replace(training, config=msgspec.structs.replace(training.config, **settings))


def settings_of(trial: FrozenTrial) -> list[str]:
    """The trial's settings as `--set` takes them.  Whole numbers keep all digits, because 1.6e+04 is no integer there."""
    return [f"training.settings.{name}={value:{'d' if isinstance(value, int) else '.4g'}}" for name, value in trial.params.items()]


def trials_table(trials: Sequence[FrozenTrial]) -> Grid:
    """A row for each trial."""
    names = list(trials[0].params)
    rows = []
    for trial in trials:  # an earlier search in the same study may have had other settings
        values = [f"{trial.params[name]:.3g}" if name in trial.params else "-" for name in names]
        rows.append((f"{trial.number}", f"{trial.value:.4f}", *values))
    return Grid(header=("trial", "cost", *names), rows=tuple(rows), emphasised=0)
