"""Tests of training runs: results, reproducibility and resuming."""

from __future__ import annotations

import base64
import json
import shutil
import zipfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.training.configs import Algorithm, DQNConfig, NetworkConfig, PPOConfig
from drlctl.agents.training.folder import BUNDLE_NAME, CHECKPOINT_NAME, CURVE_NAME, CurvePoint
from drlctl.agents.training.train import TrainResult, train
from drlctl.agents.tuning.held_out import ActionSelector, HeldOut
from drlctl.envs.cost.action_set import hash_decisions
from drlctl.envs.make import resolve
from drlctl.envs.scenario import load_scenario
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.runtime.errors import InvalidBundle, InvalidConfig, InvalidInput
from drlctl.runtime.messages import Decision
from tests.support.envs.profiles import make_profile
from tests.support.policies.random_bundles import cost_models, record_observations
from tests.support.policies.short_scenarios import SMALL_PPO, short_scenario

SMALL_DQN = DQNConfig(
    buffer_size=2000, learning_starts=100, batch_size=32, gradient_steps=1, learning_rate=0.02
)


@pytest.fixture(scope="module", autouse=True)
def _pool_is_small() -> Iterator[None]:
    """Drawing the usual number of episodes in advance takes longer than these trainings."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "drlctl.agents.training.train.OffloadVectorEnv", partial(OffloadVectorEnv, pool_size=16)
        )
        yield


def _train(out_dir: Path, algo: Algorithm = "ppo", seed: int = 1, **changes: object) -> TrainResult:
    scenario = short_scenario(20)
    arguments: dict[str, object] = {
        "timesteps": 512,
        "num_envs": 16,
        "config": SMALL_PPO if algo == "ppo" else SMALL_DQN,
        "decisions": cost_models()[1].decisions,
        "num_evaluations": 2,
        "num_held_out": 4,
    }
    return train(
        scenario,
        make_profile(scenario),
        algo=algo,
        seed=seed,
        out_dir=out_dir,
        **{**arguments, **changes},
    )  # type: ignore[arg-type]


class Run(NamedTuple):
    """One finished training run."""

    algo: Algorithm
    folder: Path
    result: TrainResult
    shares: list[float]


@pytest.fixture(scope="module", params=["ppo", "dqn"])
def run(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """A short run of each algorithm, shared by the tests that do not change it."""
    folder = tmp_path_factory.mktemp("run") / request.param
    shares: list[float] = []
    return Run(
        request.param,
        folder,
        _train(folder, request.param, progress=lambda _, share: shares.append(share)),
        shares,
    )


@pytest.mark.slow
def test_a_run_leaves_a_deployable_bundle(run: Run) -> None:
    """A run's bundle loads, decides, and has its provenance."""
    bundle = load_bundle(run.folder / BUNDLE_NAME)
    assert bundle.manifest == run.result.bundle.manifest
    assert bundle.manifest.algorithm == run.algo
    assert bundle.manifest.provenance.timesteps == 512
    assert bundle.manifest.action_set_digest == hash_decisions(cost_models()[1].decisions)
    policy = BundlePolicy(bundle)
    decided: set[Decision] = {policy.decide(observation) for observation in record_observations(50)}
    assert decided <= set(cost_models()[1].decisions)


@pytest.mark.slow
def test_the_curve_is_on_disk_as_it_was_reported(run: Run) -> None:
    """The curve is the same on disk and in the result, and `progress` is called for each point."""
    lines = (run.folder / CURVE_NAME).read_bytes().splitlines()
    assert [msgspec.json.decode(line, type=CurvePoint) for line in lines] == list(run.result.curve)
    assert [point.timesteps for point in run.result.curve] == [0, 256, 512]
    assert run.shares == [0.0, 0.5, 1.0]


def _held_out() -> HeldOut:
    scenario = short_scenario(20)
    return HeldOut(scenario, make_profile(scenario), cost_models()[1].decisions, 4)


@pytest.mark.slow
def test_only_fine_tuning_starts_as_the_pretrained(run: Run, tmp_path: Path) -> None:
    held_out = _held_out()
    pretrained = pytest.approx(
        held_out.evaluate_policy(make_pretrained_policy(held_out.cost_model)).mean()
    )
    assert (
        _train(tmp_path, run.algo, timesteps=128, fine_tune=True).curve[0].learned_cost
        == pretrained
    )
    assert run.result.curve[0].learned_cost != pretrained


@pytest.mark.long
def test_fine_tuning_first_fits_the_prices_of_a_fleet(tmp_path: Path) -> None:
    """The curve's first point is that of the network before any step of PPO."""
    settings = [
        "topology.num_devices=24",
        "workload.num_requests=30",
        "workload.rate_per_s=12",
        "training.varied_share=0",
    ]
    scenario, profile = resolve(load_scenario("grocery", settings=settings), None)
    result = train(
        scenario,
        profile,
        timesteps=4096,
        fine_tune=True,
        num_held_out=8,
        num_evaluations=1,
        out_dir=tmp_path,
    )
    assert result.curve[0].learned_cost < 0.995 * result.bundle.manifest.scores["pretrained"]


@pytest.mark.slow
def test_fine_tuning_refuses_another_network(tmp_path: Path) -> None:
    with pytest.raises(InvalidConfig, match=r"hidden_size=8.*from scratch"):
        _train(tmp_path, fine_tune=True, config=PPOConfig(network=NetworkConfig(hidden_size=8)))


@pytest.mark.slow
def test_the_bundle_is_the_network_that_was_scored(run: Run) -> None:
    bundle = load_bundle(run.folder / BUNDLE_NAME)
    assert _held_out().evaluate_policy(BundlePolicy(bundle)).mean() == pytest.approx(
        bundle.manifest.scores["learned"]
    )


@pytest.mark.slow
def test_scores_name_the_static_policies(run: Run) -> None:
    """A bundle has the held-out costs of the learned policy, the rules and the static policies."""
    scores = run.result.bundle.manifest.scores
    assert scores.keys() == {
        "pretrained",
        "greedy",
        "learned",
        "queue-price",
        "learned, varied",
        "queue-price, varied",
    }
    assert np.isfinite(list(scores.values())).all()


@pytest.mark.long
def test_the_same_seed_trains_the_same_network(run: Run, tmp_path: Path) -> None:
    """The same seed gives the same curve, and another seed another one."""
    again, other = (_train(tmp_path / str(seed), run.algo, seed=seed).curve for seed in (1, 2))
    costs = [[point.learned_cost for point in curve] for curve in (run.result.curve, again, other)]
    assert costs[0] == costs[1]
    assert costs[0] != costs[2]


@pytest.mark.slow
def test_the_best_network_is_kept_even_if_the_heuristic_is_better(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = [-90, -50, -20, -19, -30]
    varied = [-90, -50, -20, -90, -30]
    savings = iter([each for pair in zip(own, varied, strict=True) for each in pair])
    costs = HeldOut.costs

    def scripted(held_out: HeldOut, choose: ActionSelector | None) -> np.ndarray:
        return (
            costs(held_out, choose)
            if choose
            else held_out.evaluate_policy(QueuePrice(held_out.cost_model))
            - np.array(next(savings)) / 1000
        )

    monkeypatch.setattr(
        "drlctl.agents.training.eval_callback.make_action_selector", lambda *_: None
    )
    monkeypatch.setattr(HeldOut, "costs", scripted)
    result = _train(tmp_path, num_evaluations=4)
    assert [point.is_best for point in result.curve] == [True, True, True, False, False]
    assert result.bundle.manifest.scores["learned"] == result.curve[2].learned_cost


class Crash(Exception):
    """Raised in place of an interruption."""


@pytest.mark.slow
@pytest.mark.parametrize("algo", ["ppo", "dqn"])
def test_a_crashed_run_can_be_resumed(tmp_path: Path, algo: Algorithm) -> None:
    """A resumed run continues from the last checkpoint, without missing or repeated evaluations."""

    def crash_at_256(step: str, share: float) -> None:
        if step.startswith("256 decisions"):
            raise Crash

    with pytest.raises(Crash):
        _train(tmp_path, algo, num_evaluations=4, progress=crash_at_256)
    with (tmp_path / CURVE_NAME).open("ab") as file:
        file.write(b'{"timesteps": 3')  # as on a full disk
    assert (tmp_path / CHECKPOINT_NAME).exists()
    result = _train(tmp_path, algo, num_evaluations=4, resume=True)
    assert [point.timesteps for point in result.curve] == [0, 128, 256, 384, 512]
    assert len((tmp_path / CURVE_NAME).read_bytes().splitlines()) == 5
    assert load_bundle(tmp_path / BUNDLE_NAME).manifest == result.bundle.manifest


@pytest.mark.slow
def test_a_checkpoint_needs_no_module_of_drlctl(run: Run, tmp_path: Path) -> None:
    """A run is resumed if its checkpoint names a module that does not exist.

    A damaged checkpoint is a typed error.
    """
    shutil.copytree(run.folder, tmp_path, dirs_exist_ok=True)
    with (
        zipfile.ZipFile(run.folder / CHECKPOINT_NAME) as saved,
        zipfile.ZipFile(tmp_path / CHECKPOINT_NAME, "w") as changed,
    ):
        data = json.loads(saved.read("data"))
        for value in data.values():
            if isinstance(value, dict) and b"drlctl" in (
                pickled := base64.b64decode(value.get(":serialized:", ""))
            ):
                value[":serialized:"] = base64.b64encode(
                    pickled.replace(b"drlctl", b"absent")
                ).decode()
        for name in saved.namelist():
            changed.writestr(name, json.dumps(data) if name == "data" else saved.read(name))

    assert _train(tmp_path, run.algo, resume=True).curve == run.result.curve
    (tmp_path / CHECKPOINT_NAME).write_bytes(b"damaged")
    with pytest.raises(InvalidInput, match="train again without --resume"):
        _train(tmp_path, run.algo, resume=True)


@pytest.mark.slow
def test_a_finished_run_is_not_trained_again(run: Run) -> None:
    """Resuming a finished run returns its result."""
    again = _train(run.folder, run.algo, resume=True)
    assert again.bundle.manifest == run.result.bundle.manifest
    assert again.curve == run.result.curve


@pytest.mark.slow
def test_resuming_for_another_action_set_is_refused(run: Run) -> None:
    """A run folder cannot be resumed with other candidates."""
    with pytest.raises(InvalidBundle, match="action set"):
        _train(run.folder, run.algo, resume=True, decisions=cost_models()[1].decisions[::-1])
