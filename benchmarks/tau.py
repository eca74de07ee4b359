"""Benchmark of the cost that a changing tau saves: in hindsight, by the agent, and by three tuned rules.  SIMULATED.

    python -m benchmarks.tau                              # the scenario rush-hours, with three trainings
    python -m benchmarks.tau --traces KNOWN.jsonl NEW.jsonl   # measured uplinks: train and tune on the first file, test on the second
    python -m benchmarks.tau --real 48                    # also with real training in place of the convergence model

The tuned queue price decides the requests in all rows but the last two, so that the rows differ only in tau.  The cost of an episode is
that of its requests, plus `objective.loss_drop` times the job's last loss.  docs/concepts/tau.md has the results.

Hindsight knows an episode's arrivals, links and end.  It divides the episode into NUM_WINDOWS equal times, and tries every tau in one
window after the other.  That is a local search, so the very best schedule saves more.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import asdict, replace
from numpy.typing import NDArray

from benchmarks.in_process import Federated
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.tau_rules import TauControl
from drlctl.agents.learned.bundle import Bundle, load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import BatchPolicy
from drlctl.agents.training.train import train
from drlctl.agents.tuning.queue_factors import with_queue_factors
from drlctl.agents.tuning.tau_rules import TUNED_TAUS, TauTuner
from drlctl.envs.cost.catalogue import catalogued
from drlctl.envs.job_config import decided_tau
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.workload import draw_requests
from drlctl.experiments.results.stats import mean_interval
from drlctl.experiments.studies.policies.simulated import FIRST_SEED, SPLIT
from drlctl.runtime.messages import FitJob
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.training.profile.convergence import ConvergenceModel, RoundResults, TrainingRuns
from drlctl.runtime.transport.link_rates import TraceRate
from drlctl.workflows.comparison.policies import learned_rule
from drlctl.workflows.profiles.profiling import ensure_pair

NUM_WINDOWS, NUM_SWEEPS = 10, 1
FIXED, HINDSIGHT = "best fixed tau", "best schedule in hindsight"
Indices = NDArray[np.int64]


class Contender(NamedTuple):
    policy: BatchPolicy
    """Decides the requests."""
    tau: TauControl


class EpisodeCosts(NamedTuple):
    """Arrays [episodes]."""

    total: np.ndarray
    requests: np.ndarray
    loss: np.ndarray
    """The job's last loss."""


class Episodes:
    """Simulated episodes that neither training nor tuning has seen.  Each runs `num_copies` times."""

    def __init__(self, scenario: Scenario, profile: Profile, num_episodes: int, num_copies: int = 1) -> None:
        self.seeds = np.repeat(FIRST_SEED + np.arange(num_episodes), num_copies)
        self._sim = VectorSim(scenario, profile, len(self.seeds), split=SPLIT, expected_error=True, pool_size=1)
        self._worth = scenario.objective.loss_drop

    def run(self, contender: Contender) -> EpisodeCosts:
        sim, job = self._sim, self._sim.cost_model.job
        assert job is not None
        policy, (spec, rule) = contender
        actions = np.array([sim.cost_model.find(decision) for decision in policy.decisions])
        raw = sim.reset(self.seeds, spec)
        if rule is not None:
            rule.reset(0)
        requests, loss = np.zeros(sim.num_envs), np.full(sim.num_envs, job.initial_loss)
        for _ in range(sim.num_requests):
            step = sim.step(actions[policy.choose(raw)], job.rows_of(rule.choose_taus(raw)) if rule is not None else None)
            requests += step.job_reward - step.reward
            loss -= step.loss_drop
            raw = step.raw
        return EpisodeCosts(requests + self._worth * loss, requests, loss)


class Schedule:
    """A TauRule for known episodes.  `taus` [episodes, NUM_WINDOWS]; `windows` [requests, episodes]: in which each request arrives."""

    def __init__(self, taus: Indices, windows: Indices) -> None:
        self._taus = taus
        self._windows = windows

    def reset(self, seed: int) -> None:
        self._next = iter(self._windows)

    def choose_taus(self, raw: RawState) -> Indices:
        taus: Indices = self._taus[np.arange(len(raw)), next(self._next)[: len(raw)]]
        return taus


def hindsight(scenario: Scenario, profile: Profile, fixed: Contender, num_episodes: int) -> dict[str, Contender]:
    """The best constant tau and the best schedule of each episode.  The first round has the best fixed tau, as with the other rules."""
    assert scenario.job is not None
    choices = np.array(scenario.job.taus)
    copies = Episodes(scenario, profile, num_episodes, len(choices))
    arrival_s = np.array([draw_requests(scenario.workload, seed, 1).arrival_s for seed in copies.seeds[:: len(choices)].tolist()]).T
    windows = np.minimum(NUM_WINDOWS * arrival_s / arrival_s[-1], NUM_WINDOWS - 1).astype(np.int64)

    def following(taus: Indices, windows: Indices) -> Contender:
        return Contender(fixed.policy, TauControl(decided_tau(scenario.fit, fixed.tau.spec.tau), Schedule(taus, windows)))

    def improved(taus: Indices, changed: slice) -> Indices:
        tried = taus.repeat(len(choices), axis=0)
        tried[:, changed] = np.tile(choices, num_episodes)[:, None]
        costs = copies.run(following(tried, windows.repeat(len(choices), axis=1))).total.reshape(num_episodes, -1)
        costs += 1e-9 * (choices != taus[:, changed.start, None])  # a window in which no round begins keeps its tau
        best: Indices = tried[np.arange(num_episodes) * len(choices) + costs.argmin(axis=1)]
        return best

    taus = constant = improved(np.zeros((num_episodes, NUM_WINDOWS), np.int64), slice(0, None))
    for window in list(range(NUM_WINDOWS)) * NUM_SWEEPS:
        taus = improved(taus, slice(window, window + 1))
    return {"best tau of each episode, in hindsight": following(constant, windows), HINDSIGHT: following(taus, windows)}


class RealRuns:
    """TrainingRuns with the nodes' trainers in place of a model.  Each run has other minibatches."""

    def __init__(self, job: FitJob, num_runs: int, initial_loss: float) -> None:
        self._job = job
        self._runs: dict[int, Federated] = {}
        self.loss = np.full(num_runs, initial_loss)

    def advance(self, runs: Indices, taus: Indices, *, compare: bool = False) -> RoundResults:
        results = []
        for run, tau in zip(runs.tolist(), taus.tolist(), strict=True):
            if run not in self._runs:
                self._runs[run] = Federated(replace(self._job, local=replace(self._job.local, seed=1000 * (run + 1))))
            results.append(self._runs[run].advance(tau, compare=compare))
            self.loss[run] = self._runs[run].test_loss()
        return RoundResults(np.array([result.drift for result in results]), [result.surface for result in results])


def with_real_training(profile: Profile, job: FitJob) -> Profile:
    """The profile with which the simulator trains the job's network.  Policies then see the real loss and drift."""

    class RealTraining(ConvergenceModel, frozen=True):
        def start(self, num_runs: int) -> TrainingRuns:
            return RealRuns(job, num_runs, self.initial_loss)

    assert profile.job is not None
    assert profile.job.loss_model is not None
    return replace(profile, job=replace(profile.job, loss_model=RealTraining(**asdict(profile.job.loss_model))))


def print_table(title: str, episodes: Episodes, rows: dict[str, list[Contender]]) -> None:
    """Savings are paired by episode.  The interval of a row with several trainings includes their spread."""
    print(f"\n{title}, {len(episodes.seeds)} episodes")
    print(f"{'tau':<40}{'cost':>8}{'requests':>10}{'last loss':>11}{'saves':>8}  {'95 % interval':<16}{'of hindsight':>12}")
    fixed = episodes.run(rows[FIXED][0])
    most = (fixed.total - episodes.run(rows[HINDSIGHT][0]).total).mean()
    for name, contenders in rows.items():
        total, requests, loss = np.array([fixed if name == FIXED else episodes.run(each) for each in contenders]).transpose(1, 0, 2)
        savings = fixed.total - total
        saves = mean_interval(list(savings.mean(axis=0)[:, None]), [savings.mean(axis=1)])
        interval = f"{saves.low:.1f} to {saves.high:.1f}"
        means = f"{total.mean():>8.1f}{requests.mean():>10.1f}{loss.mean():>11.3f}"
        each = "   by training: " + ", ".join(f"{one:.1f}" for one in savings.mean(axis=1)) if len(contenders) > 1 else ""
        print(f"{name:<40}{means}{saves.mean:>8.1f}  {interval:<16}{saves.mean / most:>12.0%}{each}", flush=True)


def learned_rows(bundles: Sequence[Bundle], scenario: Scenario, fixed: Contender) -> dict[str, list[Contender]]:
    policies = [BundlePolicy(bundle) for bundle in bundles]
    taus = [TauControl(learned_rule(policy.bundle, scenario) or fixed.tau.spec, policy) for policy in policies]
    return {
        "learned": [Contender(fixed.policy, tau) for tau in taus],
        "learned requests, best fixed tau": [Contender(policy, fixed.tau) for policy in policies],
        "learned requests and tau": list(map(Contender, policies, taus)),
    }


def on_traces(scenario: Scenario, path: str) -> Scenario:
    uplink = replace(scenario.topology.uplink, rate=TraceRate(path=path, direction="up"))
    return replace(scenario, topology=replace(scenario.topology, uplink=uplink))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenario", nargs="?", default="rush-hours")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="change a key of the scenario")
    parser.add_argument("--profile", type=Path, help="default: any that fits, or a new one")
    parser.add_argument("--traces", nargs=2, metavar=("KNOWN", "NEW"), help="files with measured uplinks")
    parser.add_argument("--bundle", type=Path, action="append", default=[], help="a policy of `drlctl train`; may be repeated")
    parser.add_argument("--trainings", type=int, default=3, help="number of policies to train if no bundle is given")
    parser.add_argument("--episodes", type=int, default=200)
    parser.add_argument("--real", type=int, default=0, metavar="EPISODES", help="repeat so many episodes with real training")
    options = parser.parse_args()
    scenario, profile = ensure_pair(load_scenario(options.scenario, settings=options.set), path=options.profile)
    known = with_queue_factors(on_traces(scenario, options.traces[0]) if options.traces else scenario, profile)
    new = on_traces(known, options.traces[1]) if options.traces else known

    tuner, queue_price = TauTuner(known, profile), QueuePrice(catalogued(known, profile))
    rows = {name: [Contender(queue_price, tune(tuner))] for name, tune in TUNED_TAUS.items()}
    print("\n".join(f"{name}: {contender.tau}" for name, (contender,) in rows.items()), flush=True)
    rows |= {name: [contender] for name, contender in hindsight(new, profile, rows[FIXED][0], options.episodes).items()}
    bundles = [load_bundle(path) for path in options.bundle]
    for seed in range(0 if bundles else options.trainings):
        with tempfile.TemporaryDirectory() as folder:
            bundles.append(train(known, profile, seed=seed, out_dir=Path(folder)).bundle)
    learned = learned_rows(bundles, known, rows[FIXED][0]) if bundles else {}
    print_table("With the convergence model", Episodes(new, profile, options.episodes), rows | learned)
    if options.real:
        real = Episodes(new, with_real_training(profile, new.fit), min(options.real, options.episodes))
        print_table("With real training", real, rows | dict(list(learned.items())[:1]))


if __name__ == "__main__":
    main()
