"""Learned, fixed and adaptive tau of a training job that shares the system with requests, SIMULATED.

The scenario is `train-and-serve`, with the profile that `drlctl profile train-and-serve` writes.  Round times in it were measured live, and
the loss follows the convergence model.  All policies run the same held-out episodes:
the queue price with each fixed tau (local steps per round) and with adaptive tau, the learned policy, and the learned policy with those
values in place of its own tau.  The last comparison shows the value of learning tau.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import numpy as np

from drlctl.agents.learned.bundle import Bundle
from drlctl.agents.training.eval_callback import network_chooser
from drlctl.agents.training.train import train
from drlctl.agents.tuning.held_out import Chooser, split_actions
from drlctl.envs.cost.catalogue import catalogued
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import PRIOR_INDEX, Encoder, Features
from drlctl.envs.job_config import adaptive_tau, decided_tau, fixed_tau
from drlctl.envs.scenario import load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.supported import training_steps
from drlctl.runtime.messages import TauSpec
from drlctl.workflows.profiles.profiling import ensure_pair

NUM_EPISODES, FIRST_SEED, TRAINING_SEEDS = 96, 950_000, (0, 1, 2)


class EpisodeResults(NamedTuple):
    """Arrays [episodes]."""

    objective: np.ndarray
    """Reward for the decrease of the loss, minus the cost of all requests."""
    cost: np.ndarray
    """Per request."""
    drop: np.ndarray
    """Decrease of the loss."""
    rounds: np.ndarray


def choose_by_queue_price(features: Features) -> np.ndarray:
    """The untrained policy."""
    return np.where(features.mask, features.candidates[:, :, PRIOR_INDEX], np.inf).argmin(axis=1)


def run_episodes(sim: VectorSim, choose: Chooser, tau: TauSpec, cost_model: CostModel | None = None) -> EpisodeResults:
    """Run the held-out episodes with this rule for tau.  `cost_model` is the policy's, by default the simulator's."""
    encoder = Encoder(cost_model or sim.cost_model)
    raw = sim.reset(np.arange(FIRST_SEED, FIRST_SEED + sim.num_envs), tau)
    objective, cost, drop = (np.zeros(sim.num_envs) for _ in range(3))
    rounds: np.ndarray = np.zeros(sim.num_envs)
    for _ in range(sim.num_requests):
        rounds = sim.job.num_rounds.copy() if sim.job is not None else rounds
        step = sim.step(*split_actions(choose(encoder.encode(raw))))
        objective, cost = objective + step.reward, cost + step.job_reward - step.reward
        drop, raw = drop + step.loss_drop, step.raw
    return EpisodeResults(objective, cost / sim.num_requests, drop, rounds)


def print_row(name: str, results: EpisodeResults, learned: EpisodeResults | None = None) -> None:
    """Print means over episodes, and with `learned` its mean paired gain with a 95 % interval."""
    text = f"{name:28} {results.objective.mean():9.2f} {results.cost.mean():9.4f} {results.drop.mean():9.3f} {results.rounds.mean():7.1f}"
    if learned is not None:
        gain = learned.objective - results.objective
        text += f"   {gain.mean():+7.2f} +- {1.96 * gain.std(ddof=1) / np.sqrt(len(gain)):.2f}"
    print(text, flush=True)


def main() -> None:
    scenario, profile = ensure_pair(load_scenario("train-and-serve"))
    assert profile.job is not None
    for error in profile.job.errors:
        print(error)
    decisions = catalogued(scenario, profile).decisions
    sim = VectorSim(scenario, profile, NUM_EPISODES, decisions=decisions, expected_error=True, pool_size=NUM_EPISODES)
    traits = sim.cost_model.job
    assert traits is not None
    rules = {f"tau {tau}": fixed_tau(scenario.fit, tau) for tau in traits.taus} | {"adaptive tau": adaptive_tau(scenario.fit)}
    print(f"{'policy':28} {'objective':>9} {'cost/req':>9} {'loss drop':>9} {'rounds':>7}   gain of learned")
    simple = {name: run_episodes(sim, choose_by_queue_price, rule) for name, rule in rules.items()}
    for name, results in simple.items():
        print_row(f"queue price, {name}", results)
    for seed in TRAINING_SEEDS:
        began_s = time.perf_counter()
        with tempfile.TemporaryDirectory() as folder:
            bundle: Bundle = train(scenario, profile, seed=seed, out_dir=Path(folder), decisions=decisions).bundle
        choose, cost_model = network_chooser(bundle.network(), bundle.tau_network()), bundle.manifest.cost_model
        assert cost_model.job is not None
        learned = run_episodes(sim, choose, decided_tau(scenario.fit, cost_model.job.tau), cost_model)
        print(f"-- training seed {seed}, {training_steps(scenario)} steps in {time.perf_counter() - began_s:.0f} s")
        print_row("learned", learned)
        for name, rule in rules.items():
            print_row(f"learned, {name}", run_episodes(sim, choose, rule, cost_model), learned)
        for name, results in simple.items():
            print_row(f"queue price, {name}", results, learned)


if __name__ == "__main__":
    main()
