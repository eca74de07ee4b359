"""Tests of trainings with several seeds, their folders and settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.training.configs import (
    Algorithm,
    DQNConfig,
    NetworkConfig,
    PPOConfig,
    build_config,
)
from drlctl.envs.scenario import load_scenario, override_settings
from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.host.progress import ignore_progress
from drlctl.workflows.policy_training import (
    Trained,
    Training,
    choose_slo,
    find_free_folder,
    forget_checkpoints,
    tabulate_seeds,
    train_seeds,
)
from tests.support.envs.profiles import make_profile
from tests.support.live.cli import RunHere
from tests.support.policies.short_scenarios import short_scenario

KEPT_TRAINING = Path(__file__).parents[2] / "kept" / "0.4.0" / "training" / "ppo"


def _training(timesteps: int = 128) -> Training:
    scenario, config = short_scenario(20), PPOConfig(n_steps=8, batch_size=64, n_epochs=1)
    scenario = override_settings(scenario, ["training.num_envs=8"])
    return Training(
        scenario=scenario, profile=make_profile(scenario), timesteps=timesteps, config=config
    )


@pytest.mark.slow
def test_seeds_have_folders_and_a_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two seeds leave two bundles.

    The next training gets another folder, and a resumed one must have the same arguments.
    """
    monkeypatch.setattr("drlctl.experiments.spread.count_usable_processors", lambda: 1.0)
    monkeypatch.setattr("drlctl.agents.training.train.NUM_HELD_OUT", 8)
    out = tmp_path / "train"
    assert find_free_folder(out) == out
    results = train_seeds(_training(), [3, 4], out, "", ignore_progress)
    assert [(one.seed, one.bundle) for one in results] == [
        (3, str(out / "seed-3" / "bundle")),
        (4, str(out / "seed-4" / "bundle")),
    ]
    assert load_bundle(Path(results[1].bundle)).manifest.provenance.seed == 4
    assert [row[0] for row in tabulate_seeds(results).rows] == ["3", "4"]
    assert find_free_folder(out) == tmp_path / "train-2"
    assert choose_slo(_training().scenario, out) == _training().scenario
    with pytest.raises(InvalidInput, match="began with timesteps = "):
        train_seeds(_training(256), [3], out / "seed-3", "", ignore_progress)

    forget_checkpoints(out)
    assert not list(out.glob("*/checkpoint.zip"))
    assert Path(results[0].bundle).exists()


def _config(algo: Algorithm, *changes: str) -> PPOConfig | DQNConfig:
    scenario = load_scenario("calm", settings=[f"training.settings.{change}" for change in changes])
    return build_config(algo, scenario.training.settings)


def test_settings_are_checked() -> None:
    """Each change is for a setting that exists, with a value in its range."""
    changed = _config(
        "ppo", "learning_rate=1e-4", "network.hidden_size=16", "network.activation=relu"
    )
    assert changed == PPOConfig(
        learning_rate=1e-4, network=NetworkConfig(hidden_size=16, activation="relu")
    )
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
def test_a_training_without_release_only_names_the_next_command(
    tmp_path: Path, run_here: RunHere, monkeypatch: pytest.MonkeyPatch
) -> None:
    scores = {"learned": 1.0, "queue-price": 2.0, "greedy": 3.0, "pretrained": 2.0}
    trained = Trained(seed=0, bundle="best", scores=scores, seconds=1.0, gain_fraction=0.5)
    monkeypatch.setattr(
        "drlctl.agents.tuning.queue_factors.add_queue_factors", lambda scenario, *_: scenario
    )
    monkeypatch.setattr("drlctl.workflows.policy_training.train_seeds", lambda *_: [trained])
    done = run_here("train", "congested", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "next: drlctl up congested --bundle best" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "is_soft"),
    [
        ((), True),
        (("--set", "workload.soft_slo=false"), False),
        (("hard.toml",), False),
        (("--slo", "40s"), False),
        (("--resume", "--out", str(KEPT_TRAINING)), False),
    ],
)
def test_the_command_trains_with_a_site_s_kind_of_slo_unless_another_was_chosen(
    options: tuple[str, ...],
    tmp_path: Path,
    run_here: RunHere,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_soft: bool,
) -> None:
    scores = {"learned": 1.0, "queue-price": 2.0, "greedy": 3.0, "pretrained": 2.0}
    trainings = []

    def note_training(training: Training, *_: object) -> list[Trained]:
        trainings.append(training)
        return [Trained(seed=0, bundle="best", scores=scores, seconds=1.0, gain_fraction=0.5)]

    monkeypatch.setattr("drlctl.workflows.policy_training.train_seeds", note_training)
    (tmp_path / "hard.toml").write_text('extends = "congested"\nworkload.soft_slo = false\n')
    done = run_here("train", *options, cwd=tmp_path)

    assert done.returncode == 0, done.stderr
    assert [training.scenario.workload.soft_slo for training in trainings] == [is_soft]


def test_fine_tuning_has_a_lower_learning_rate_unless_one_is_set() -> None:
    assert (
        build_config("ppo", {}, fine_tune=True).learning_rate
        < build_config("ppo", {}).learning_rate
    )
    assert build_config("ppo", {"learning_rate": 0.01}, fine_tune=True).learning_rate == 0.01
