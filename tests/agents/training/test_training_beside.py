"""Tests of a policy that decides requests and the tau (local steps per round) of a concurrent
training job.
"""

from __future__ import annotations

import shutil
from concurrent.futures import Executor, ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest
from stable_baselines3.common.logger import Logger
from stable_baselines3.common.save_util import load_from_zip_file
from stable_baselines3.dqn.policies import DQNPolicy

from drlctl.agents.heuristics.tau_rules import ThresholdTau
from drlctl.agents.learned.bundle import Bundle, load_bundle, save_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.training.configs import Algorithm, DQNConfig, PPOConfig
from drlctl.agents.training.folder import BUNDLE_NAME, TAUS_NAME, CurvePoint
from drlctl.agents.training.tau_agents import (
    compute_group_advantages,
    find_last_of_rounds,
    find_later_samples,
    make_tau_agent,
)
from drlctl.agents.training.train import TrainResult, train
from drlctl.agents.wrappers.groups import GROUP_SIZE
from drlctl.agents.wrappers.tau_env import TauEnv
from drlctl.envs.make import resolve
from drlctl.envs.scenario import load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.runtime.errors import InvalidBundle
from tests.support.envs.simulated_job import BESIDE
from tests.support.policies.random_bundles import cost_models, make_bundle
from tests.support.policies.short_scenarios import scenario_and_profile


def run(
    out_dir: Path,
    algo: Algorithm = "ppo",
    *,
    timesteps: int = 512,
    resume: bool = False,
    executor: Executor | None = None,
) -> TrainResult:
    """A run with a few updates."""
    config = (
        PPOConfig(n_steps=8, batch_size=64, n_epochs=2, learning_rate=0.02)
        if algo == "ppo"
        else DQNConfig(learning_starts=64)
    )
    return train(
        *scenario_and_profile(),
        algo=algo,
        seed=1,
        out_dir=out_dir,
        timesteps=timesteps,
        num_envs=16,
        config=config,
        decisions=cost_models()[1].decisions,
        num_evaluations=2,
        num_held_out=4,
        resume=resume,
        executor=executor,
    )


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a run that all tests share."""
    folder = tmp_path_factory.mktemp("run")
    run(folder)
    return folder


@pytest.mark.long
def test_an_executor_changes_no_result(folder: Path, tmp_path: Path) -> None:
    with ThreadPoolExecutor(1) as pool:
        executor = Mock(wraps=pool)
        bundle = run(tmp_path, executor=executor).bundle
    executor.submit.assert_called_once()
    expected = load_bundle(folder / BUNDLE_NAME)
    assert bundle.manifest.scores == expected.manifest.scores
    np.testing.assert_equal(bundle.arrays, expected.arrays)


@pytest.mark.long
def test_it_starts_with_the_best_fixed_tau(folder: Path) -> None:
    """Training starts with the fixed tau that costs least with the queue price."""
    bundle, curve = (
        load_bundle(folder / BUNDLE_NAME),
        (folder / "curve.jsonl").read_text().splitlines(),
    )
    first = msgspec.json.decode(curve[0], type=dict[str, float | bool])
    assert first["heuristic_cost"] == pytest.approx(bundle.manifest.scores["queue-price"])
    fixed = {tau: bundle.manifest.scores[f"queue-price, tau {tau}"] for tau in BESIDE.taus}
    assert bundle.manifest.cost_model.job is not None
    assert bundle.manifest.cost_model.job.tau == min(fixed, key=fixed.__getitem__)
    assert min(fixed.values()) == pytest.approx(bundle.manifest.scores["queue-price"])


@pytest.mark.long
def test_the_policy_decides_a_tau_when_one_is_due(folder: Path) -> None:
    """The learned policy decides a tau exactly when an observation asks for one."""
    policy, system = (
        BundlePolicy(load_bundle(folder / BUNDLE_NAME)),
        EventSystem(*scenario_and_profile()),
    )
    observation, with_tau = system.reset(3).observation, 0
    while observation is not None:
        decision = policy.decide(observation)
        assert observation.job is not None
        assert (decision.tau is not None) == observation.job.tau_due
        with_tau += decision.tau is not None
        observation = system.execute(decision).observation
    assert with_tau > 1


@pytest.mark.long
def test_another_action_set_is_refused(folder: Path) -> None:
    """A bundle is refused for a scenario with other values of tau, or without a job."""
    bundle = load_bundle(folder / BUNDLE_NAME)
    bundle.check_taus(BESIDE.traits)
    with pytest.raises(InvalidBundle, match="tau among 1, 5, 20, this scenario needs no tau"):
        bundle.check_taus(None)
    with pytest.raises(InvalidBundle, match="this scenario needs tau among 1, 5;"):
        bundle.check_taus(msgspec.structs.replace(BESIDE, taus=(1, 5)).traits)


@pytest.mark.long
def test_a_tau_network_needs_a_job(folder: Path, tmp_path: Path) -> None:
    """A bundle must have a tau network if and only if its cost model has a job."""
    bundle = load_bundle(folder / BUNDLE_NAME)
    plain = {name: array for name, array in bundle.arrays.items() if not name.startswith("tau_")}
    without = Bundle(
        manifest=msgspec.structs.replace(bundle.manifest, tau_network=None), arrays=plain
    )
    with pytest.raises(InvalidBundle, match="tau network"):
        load_bundle(save_at(without, tmp_path / "without"))


def save_at(bundle: Bundle, path: Path) -> Path:
    """Save a bundle and return its path."""
    save_bundle(bundle, path)
    return path


@pytest.mark.long
def test_both_phases_are_one_run(folder: Path, tmp_path: Path) -> None:
    """The phases for requests and for tau form one curve, and a run can be resumed after either of
    them.
    """
    curve = [
        msgspec.json.decode(line, type=CurvePoint).timesteps
        for line in (folder / "curve.jsonl").read_text().splitlines()
    ]
    assert curve[0] == 0
    assert curve == sorted(curve)
    assert min(curve[1:]) <= 512 < max(curve)
    whole = load_bundle(folder / BUNDLE_NAME)
    copied = shutil.copytree(folder, tmp_path / "copied")
    assert run(copied, resume=True).bundle.manifest.digest == whole.manifest.digest
    (copied / TAUS_NAME).unlink()
    again = run(copied, resume=True)
    assert again.curve[-1].timesteps == curve[-1]


@pytest.mark.long
def test_dqn_learns_tau_too_and_across_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_env = Mock(wraps=OffloadVectorEnv)
    monkeypatch.setattr("drlctl.agents.training.train.OffloadVectorEnv", make_env)
    monkeypatch.setattr("drlctl.agents.training.tau_agents.NUM_IMITATION_STEPS", 5)
    bundle = run(tmp_path, "dqn", timesteps=1024).bundle
    assert bundle.manifest.algorithm == "dqn"
    assert bundle.build_tau_network() is not None

    saved, *_ = load_from_zip_file(tmp_path / TAUS_NAME)
    assert saved is not None
    assert issubclass(saved["policy_class"], DQNPolicy)
    assert saved["_n_updates"] > 0
    assert make_env.call_args.kwargs["varied_share"] == 1
    assert (
        run(tmp_path, "dqn", timesteps=1024, resume=True).bundle.manifest.digest
        == bundle.manifest.digest
    )


@pytest.mark.long
@pytest.mark.parametrize(("algo", "num_episodes"), [("ppo", 24), ("dqn", 8)])
def test_an_agent_unlearns_a_poor_rule(
    algo: Algorithm, num_episodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a slow uplink, the rule's tau of 2 spends most of the time sending."""
    settings = [
        "objective.loss_drop=1000",
        "workload.num_requests=40",
        "workload.rate_per_s=4",
        "workload.calm_s=8",
        "topology.uplink.rate={kind='constant', bytes_per_s=1e5}",
    ]
    pair = resolve(load_scenario("demo", settings=[*settings, "workload.burst_rate_per_s=4"]), None)
    inner = OffloadVectorEnv(
        *pair, 8 * GROUP_SIZE, shaping=False, autoreset_mode="SameStep", pool_size=1
    )
    env = TauEnv(
        inner,
        lambda features: features.candidates[:, :, 0].argmin(axis=1),
        ThresholdTau((2,) * 4, 0.0, 0.0),
    )
    monkeypatch.setattr("drlctl.agents.training.tau_agents.NUM_IMITATION_STEPS", 100)
    agent = make_tau_agent(env, algo, 1)
    agent.set_logger(Logger(None, []))

    def measure_loss_drop() -> float:
        features, _ = env.reset(seed=2)
        loss_drop = 0.0
        for _ in range(40):
            features, *_, infos = env.step(agent.predict(features, deterministic=True)[0])
            loss_drop += infos["loss_drop"].mean()
        return loss_drop

    agent.learn(1)
    imitated = measure_loss_drop()
    agent.learn(num_episodes * 40 * env.num_envs, reset_num_timesteps=False)
    assert measure_loss_drop() > 1.1 * imitated


def test_n_step_returns_end_with_their_run() -> None:
    later, is_over = find_later_samples(np.array([0, 0, 0, 1, 1, 1, 1]), 2)
    assert is_over.tolist() == [False, True, True, False, False, True, True]
    assert later[~is_over].tolist() == [2, 5, 6]


@pytest.mark.long
@pytest.mark.parametrize("algo", ["ppo", "dqn"])
def test_the_first_update_imitates_the_rule(algo: Algorithm) -> None:
    """The rule wants the least tau in quiet times and the greatest in busy ones.

    The job begins with neither.
    """
    inner = OffloadVectorEnv(
        *scenario_and_profile(), 16 * GROUP_SIZE, shaping=False, autoreset_mode="SameStep"
    )
    rule = ThresholdTau((1, 1, 20, 20), slow_bytes_per_s=0.0, busy_per_s=6.0)
    env = TauEnv(inner, lambda features: features.candidates[:, :, 0].argmin(axis=1), rule)
    agent = make_tau_agent(env, algo, 1)
    agent.set_logger(Logger(None, []))
    agent.learn(1)
    features, _ = env.reset(seed=2)
    pairs = []
    for _ in range(inner.sim.num_requests):
        actions, _ = agent.predict(features, deterministic=True)
        pairs.append(
            np.array([np.array(env.taus)[actions], env.advise_taus()])[
                :, env.get_job_row("tau_due") > 0
            ]
        )
        features = env.step(actions)[0]

    chosen, advised = np.hstack(pairs)
    assert 0.2 < np.mean(advised == 1) < 0.8
    assert np.mean(chosen == advised) > 0.9


def test_advantages_are_relative_to_the_group() -> None:
    """Only later requests and the job count, minus the group's mean, in units of its spread.

    What all runs share has no effect.
    """
    requests, job = np.zeros((2, 16)), np.zeros(16)
    requests[0, :4] = 2.0
    requests[1] = -50.0
    job[8:12] = 200.0
    advantages = compute_group_advantages(requests, job)
    better_half = [1.0] * 4 + [-1.0] * 4
    np.testing.assert_allclose(advantages, [better_half * 2, [0.0] * 8 + better_half], atol=1e-5)


def test_only_the_last_tau_of_a_round_is_a_sample() -> None:
    """Earlier ones have no effect."""
    assert sorted(
        find_last_of_rounds(np.array([0, 1, 0, 1, 0]), np.array([0, 0, 0, 1, 1])).tolist()
    ) == [1, 2, 3, 4]


@pytest.mark.long
def test_a_bundle_that_takes_a_network_for_tau_scores_requests_as_before(
    folder: Path, tmp_path: Path
) -> None:
    plain = make_bundle()
    source = load_bundle(folder / BUNDLE_NAME)
    save_bundle(plain.take_tau_network(source), tmp_path / "both")
    both = load_bundle(tmp_path / "both")
    rng = np.random.default_rng(0)
    state = rng.random(both.manifest.network.state_size, np.float32)
    candidates = rng.random((5, both.manifest.network.candidate_size), np.float32)
    before = plain.build_network().compute_logits(
        state[: plain.manifest.network.state_size], candidates, np.ones(5, bool)
    )
    np.testing.assert_allclose(
        both.build_network().compute_logits(state, candidates, np.ones(5, bool)), before, rtol=1e-5
    )
    np.testing.assert_array_equal(
        both.arrays["tau_state_weight"], source.arrays["tau_state_weight"]
    )
