"""Tests of trainings with several seeds, their folders, settings, and the search for settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.training.configs import Algorithm, DQNConfig, NetworkConfig, PPOConfig, config_of
from drlctl.envs.scenario import load_scenario, with_settings
from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.progress import silent
from drlctl.workflows.training.policy_training import Training, forget_checkpoints, free_folder, seeds_table, train_seeds
from tests.agents.scenarios import short_scenario
from tests.envs.profiles import make_profile


def _training(timesteps: int = 128) -> Training:
    scenario, config = short_scenario(20), PPOConfig(n_steps=8, batch_size=64, n_epochs=1)
    scenario = with_settings(scenario, ["training.num_envs=8"])
    return Training(scenario=scenario, profile=make_profile(scenario), timesteps=timesteps, config=config)


@pytest.mark.slow
def test_seeds_have_folders_and_a_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two seeds leave two bundles.  The next training gets another folder, and a resumed one must have the same arguments."""
    monkeypatch.setattr("drlctl.workflows.spread.usable_processors", lambda: 1.0)
    out = tmp_path / "train"
    assert free_folder(out) == out
    results = train_seeds(_training(), [3, 4], out, "", silent)
    assert [(one.seed, one.bundle) for one in results] == [(3, str(out / "seed-3" / "bundle")), (4, str(out / "seed-4" / "bundle"))]
    assert load_bundle(Path(results[1].bundle)).manifest.provenance.seed == 4
    assert [row[0] for row in seeds_table(results).rows] == ["3", "4"]
    assert free_folder(out) == tmp_path / "train-2"
    with pytest.raises(InvalidInput, match="different now: timesteps"):
        train_seeds(_training(256), [3], out / "seed-3", "", silent)
    forget_checkpoints(out)
    assert not list(out.glob("*/checkpoint.zip"))
    assert Path(results[0].bundle).exists()


def _config(algo: Algorithm, *changes: str) -> PPOConfig | DQNConfig:
    scenario = load_scenario("calm", settings=[f"training.settings.{change}" for change in changes])
    return config_of(algo, scenario.training.settings)


def test_settings_are_checked() -> None:
    """Each change is for a setting that exists, with a value in its range."""
    changed = _config("ppo", "learning_rate=1e-4", "network.hidden_size=16", "network.activation=relu")
    assert changed == PPOConfig(learning_rate=1e-4, network=NetworkConfig(hidden_size=16, activation="relu"))
    assert _config("dqn") == DQNConfig()
    for change, message in {
        "learning_rat=1": "did you mean 'learning_rate'",
        "gamma=1.5": "< 1.0",
        "n_steps=many": "Expected `int`",
        "gamma": "has the form KEY=VALUE",
    }.items():
        with pytest.raises(InvalidConfig, match=message):
            _config("ppo", change)


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_a_study_goes_on_where_it_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first trial has the given settings, fixed ones stay, and later trials are added to the same study."""
    pytest.importorskip("optuna", reason="needs the extra `tune`, which .ci/run installs")
    from drlctl.workflows.training.tuning import open_study, trials_table, tune

    monkeypatch.setattr("drlctl.workflows.spread.usable_processors", lambda: 1.0)
    storage = f"sqlite:///{tmp_path}/study.db"
    for num_trials in (1, 2):
        study = open_study(storage, "test", seed=0)
        found = tune(study, _training(), 1, tmp_path, fixed=["gamma", "n_steps", "n_epochs"], ray="", progress=silent)
        assert len(found) == num_trials
    assert [trial.value for trial in found] == sorted(trial.value or 0.0 for trial in found)
    first = min(found, key=lambda trial: trial.number)
    assert first.params["learning_rate"] == PPOConfig().learning_rate
    assert "gamma" not in first.params
    assert len(trials_table(found).rows) == 2
    with pytest.raises(InvalidInput, match="storage"):
        open_study("nothing://here", "test", seed=0)


def test_trials_with_other_settings_are_printed_and_can_be_repeated() -> None:
    """The table has a gap for a setting that a trial lacks, and `--set` accepts the settings of a trial."""
    optuna = pytest.importorskip("optuna", reason="needs the extra `tune`, which .ci/run installs")
    from drlctl.workflows.training.tuning import search_space, settings_of, trials_table

    space = search_space("dqn", ())
    trials = [
        optuna.trial.create_trial(params=params, distributions={name: space[name] for name in params}, value=1.0)
        for params in ({"target_update_interval": 16000, "gamma": 0.9}, {"gamma": 0.95})
    ]
    assert trials_table(trials).rows[1][2:] == ("-", "0.95")
    settings = load_scenario("calm", settings=settings_of(trials[0])).training.settings
    assert config_of("dqn", settings) == DQNConfig(target_update_interval=16000, gamma=0.9)
