"""Benchmark of the cost that a changing tau saves: in hindsight, by the agent, and by heuristics.

The heuristics are tuned, and the pretrained network is not. All is SIMULATED, except with --live.

The scenario rush-hours, with its modelled uplinks:
    python -m benchmarks.policies.tau

Measured uplinks. It trains and tunes on the first file, and tests on the second:
    python -m benchmarks.policies.tau --traces KNOWN.jsonl NEW.jsonl

Also with real training in place of the convergence model:
    python -m benchmarks.policies.tau --real 16

Also the episode of this seed on live nodes:
    python -m benchmarks.policies.tau --live 1001

The agent has the default settings. The tuned queue price decides the requests in all rows
but one, so that the rows differ only in tau. The cost of an episode is that of its requests, plus
`objective.loss_drop` times the job's last loss. docs/evaluate/results.md has the results.

Hindsight knows an episode's arrivals, links and end. It divides the episode into NUM_WINDOWS equal
times, and tries every tau in one window after the other. That is a local search, so the very best
schedule saves more.

Much of that saving is lucky timing. To measure it, the requests of an episode also come at another
pace, up to 5 % faster or slower. A forecast knows all that hindsight knows except the pace: its
schedule is the best on average over FORECAST_PACES. On these paces it still has some luck. On
OTHER_PACES it has none.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import numpy as np
from msgspec.structs import asdict, replace
from numpy.typing import NDArray

from benchmarks.policies.in_process import Federated
from benchmarks.tables import Interval, Recorder, TableWriter
from drlctl.agents.device.fallback import NODE_ENTRY, stage_cost_model
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.tau_rules import TauControl
from drlctl.agents.learned.bundle import Bundle, load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import BatchPolicy
from drlctl.agents.rollout import WithTau, run_episode
from drlctl.agents.training.train import train
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.agents.tuning.tau_rules import TUNED_TAUS, TauTuner
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.job_config import make_decided_tau, make_fixed_tau
from drlctl.envs.live.system import launch_live
from drlctl.envs.objective import OutcomeQuantities, compute_cost
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.workload import draw_requests
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.evaluate import schedule as schedule_turns
from drlctl.experiments.compare.policies import make_learned_rule
from drlctl.experiments.compare.simulated_episodes import FIRST_SEED, SPLIT
from drlctl.experiments.profiles.profiling import ensure_pair
from drlctl.experiments.results.stats import estimate_mean, estimate_saving
from drlctl.runtime.messages import FitJob
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.training.profile.convergence import ConvergenceModel, RoundResults, TrainingRuns
from drlctl.runtime.transport.link_rates import TraceRate

NUM_WINDOWS = 10
FORECAST_PACES = (0.95, 0.97, 0.99, 1.01, 1.03, 1.05)
OTHER_PACES = (0.96, 0.98, 1.02, 1.04)
FIXED, PRETRAINED = "best fixed tau", "pretrained"
SAVINGS = {
    "tau": "",
    "episodes": "",
    "cost": ".0f",
    "requests": ".0f",
    "last loss": ".3f",
    "saves (95 % interval)": ".1f",
    "tuned constants": "",
}
LIVE = {
    "tau": "",
    "seed": "",
    "cost": ".0f",
    "requests": ".0f",
    "last loss": ".3f",
    "rounds": "",
    "mean tau": ".1f",
    "missed": ".1%",
    "fallbacks": ".1%",
    "simulated cost": ".0f",
}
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
    """Simulated episodes that neither training nor tuning has seen.

    Each runs `num_copies` times. A cost is the mean over `paces`.
    """

    def __init__(
        self,
        scenario: Scenario,
        profile: Profile,
        seeds: Indices,
        num_copies: int = 1,
        paces: Sequence[float] = (1.0,),
    ) -> None:
        self._seeds = np.repeat(seeds, num_copies)
        self._sims = [
            VectorSim(
                at_pace(scenario, pace),
                profile,
                len(self._seeds),
                split=SPLIT,
                expected_error=True,
                pool_size=1,
            )
            for pace in paces
        ]
        self._worth = scenario.objective.loss_drop

    def run(self, contender: Contender) -> EpisodeCosts:
        return EpisodeCosts(*np.mean([self._run_in(sim, contender) for sim in self._sims], axis=0))

    def _run_in(self, sim: VectorSim, contender: Contender) -> EpisodeCosts:
        job = sim.cost_model.job
        assert job is not None
        policy, (spec, rule) = contender
        actions = np.array([sim.cost_model.find(decision) for decision in policy.decisions])
        raw = sim.reset(self._seeds, spec)
        if rule is not None:
            rule.reset(0)

        requests, loss = np.zeros(sim.num_envs), np.full(sim.num_envs, job.initial_loss)
        for _ in range(sim.num_requests):
            step = sim.step(
                actions[policy.choose(raw)],
                job.find_rows(rule.choose_taus(raw)) if rule is not None else None,
            )
            requests += step.job_reward - step.reward
            loss -= step.loss_drop
            raw = step.raw
        return EpisodeCosts(requests + self._worth * loss, requests, loss)


def at_pace(scenario: Scenario, pace: float) -> Scenario:
    """The scenario with every arrival time divided by `pace`.

    Its episodes have the same links and requests.
    """
    load = scenario.workload
    rates = replace(
        load, rate_per_s=load.rate_per_s * pace, burst_rate_per_s=load.burst_rate_per_s * pace
    )
    return replace(
        scenario, workload=replace(rates, calm_s=load.calm_s / pace, burst_s=load.burst_s / pace)
    )


class Schedule:
    """A TauRule for known episodes.

    `taus` [episodes, NUM_WINDOWS]; `windows` [requests, episodes]: in which each request arrives.
    """

    def __init__(self, taus: Indices, windows: Indices) -> None:
        self._taus = taus
        self._windows = windows

    def reset(self, seed: int) -> None:
        self._next = iter(self._windows)

    def choose_taus(self, raw: RawState) -> Indices:
        taus: Indices = self._taus[np.arange(len(raw)), next(self._next)[: len(raw)]]
        return taus


def hindsight(
    scenario: Scenario, profile: Profile, fixed: Contender, seeds: Indices, paces: Sequence[float]
) -> tuple[Contender, Contender]:
    """The best constant tau and the best schedule of each episode.

    The first round has the best fixed tau, as with the other rules.
    """
    assert scenario.job is not None
    choices = np.array(scenario.job.taus)
    num_episodes = len(seeds)
    copies = Episodes(scenario, profile, seeds, len(choices), paces)
    arrival_s = np.array(
        [draw_requests(scenario.workload, seed, 1).arrival_s for seed in seeds.tolist()]
    ).T
    windows = np.minimum(NUM_WINDOWS * arrival_s / arrival_s[-1], NUM_WINDOWS - 1).astype(np.int64)

    def following(taus: Indices, windows: Indices) -> Contender:
        return Contender(
            fixed.policy,
            TauControl(make_decided_tau(scenario.fit, fixed.tau.spec.tau), Schedule(taus, windows)),
        )

    def improved(taus: Indices, changed: slice) -> Indices:
        tried = taus.repeat(len(choices), axis=0)
        tried[:, changed] = np.tile(choices, num_episodes)[:, None]
        costs = copies.run(following(tried, windows.repeat(len(choices), axis=1))).total.reshape(
            num_episodes, -1
        )
        # A window in which no round begins keeps its tau.
        costs += 1e-9 * (choices != taus[:, changed.start, None])
        best: Indices = tried[np.arange(num_episodes) * len(choices) + costs.argmin(axis=1)]
        return best

    taus = constant = improved(np.zeros((num_episodes, NUM_WINDOWS), np.int64), slice(0, None))
    for window in range(NUM_WINDOWS):
        taus = improved(taus, slice(window, window + 1))
    return following(constant, windows), following(taus, windows)


class RealRuns:
    """TrainingRuns with the nodes' trainers in place of a model. Each run has other minibatches."""

    def __init__(self, job: FitJob, num_runs: int, initial_loss: float) -> None:
        self._job = job
        self._runs: dict[int, Federated] = {}
        self.loss = np.full(num_runs, initial_loss)

    def advance(self, runs: Indices, taus: Indices, *, compare: bool = False) -> RoundResults:
        results = []
        for run, tau in zip(runs.tolist(), taus.tolist(), strict=True):
            if run not in self._runs:
                self._runs[run] = Federated(
                    replace(self._job, local=replace(self._job.local, seed=1000 * (run + 1)))
                )
            results.append(self._runs[run].advance(tau, compare=compare))
            self.loss[run] = self._runs[run].test_loss()

        return RoundResults(
            np.array([result.drift for result in results]), [result.surface for result in results]
        )


def with_real_training(profile: Profile, job: FitJob) -> Profile:
    """The profile with which the simulator trains the job's network.

    Policies then see the real loss and drift.
    """

    class RealTraining(ConvergenceModel, frozen=True):
        def start(self, num_runs: int) -> TrainingRuns:
            return RealRuns(job, num_runs, self.initial_loss)

    assert profile.job is not None
    assert profile.job.loss_model is not None
    return replace(
        profile, job=replace(profile.job, loss_model=RealTraining(**asdict(profile.job.loss_model)))
    )


class Savings:
    """Adds rows to a table of SAVINGS: savings against `fixed`, paired by episode."""

    def __init__(self, table: TableWriter, episodes: Episodes, fixed: Contender) -> None:
        self._table = table
        self._episodes = episodes
        self._fixed = fixed
        self._reference = episodes.run(fixed)

    def show(self, name: str, *contenders: Contender, note: str = "") -> np.ndarray:
        """Returns the saving in each episode.

        Several contenders are trainings of one policy, and the interval includes their spread.
        """
        runs = [
            self._reference if each is self._fixed else self._episodes.run(each)
            for each in contenders
        ]
        total, requests, loss = np.array(runs).transpose(1, 0, 2)
        savings = self._reference.total - total
        of_episodes: np.ndarray = savings.mean(axis=0)
        saves = estimate_mean(
            list(of_episodes[:, None]), [savings.mean(axis=1)] if len(runs) > 1 else []
        )
        means = (total.mean(), requests.mean(), loss.mean())
        self._table.add(
            name, total.shape[1], *means, Interval(saves.mean, saves.low, saves.high), note
        )
        return of_episodes


def learned(bundle: Bundle, scenario: Scenario) -> Contender:
    policy = BundlePolicy(bundle)
    spec = make_learned_rule(bundle, scenario)
    assert spec is not None, "the bundle must be trained beside a job"
    return Contender(policy, TauControl(spec, policy))


def on_traces(scenario: Scenario, path: str, tech: str) -> Scenario:
    uplink = replace(scenario.topology.uplink, rate=TraceRate(path=path, tech=tech, direction="up"))
    return replace(scenario, topology=replace(scenario.topology, uplink=uplink))


def show_hindsight(
    recorder: Recorder, scenario: Scenario, profile: Profile, fixed: Contender, seeds: Indices
) -> None:
    """What knowing the future saves, and how much of it is luck."""
    table = recorder.start_table("tau-hindsight", "SIMULATED costs, knowing the future", SAVINGS)
    constant, schedule = hindsight(scenario, profile, fixed, seeds, (1.0,))
    exact = Savings(table, Episodes(scenario, profile, seeds), fixed)
    exact.show("best tau of each episode, in hindsight", constant)
    whole = exact.show("best schedule in hindsight", schedule)
    other = Savings(table, Episodes(scenario, profile, seeds, paces=OTHER_PACES), fixed)
    other.show("that schedule, at other paces", schedule)
    _, forecast = hindsight(scenario, profile, fixed, seeds, FORECAST_PACES)
    most = Savings(table, Episodes(scenario, profile, seeds, paces=FORECAST_PACES), fixed).show(
        "best schedule of a forecast", forecast
    )
    least = other.show("that schedule, at other paces", forecast)
    for word, left in (("at least", most), ("at most", least)):
        luck = estimate_saving(list(left[:, None]), list(whole[:, None]))
        if luck is not None:
            print(
                f"lucky timing is {word} {luck.mean:.0%} of the saving in hindsight"
                f" ({luck.low:.0%} to {luck.high:.0%})",
                flush=True,
            )


def show_live(
    recorder: Recorder,
    scenario: Scenario,
    profile: Profile,
    taus: Mapping[str, TauControl],
    seeds: Sequence[int],
) -> None:
    """Each episode on live nodes, and its cost in the simulator.

    The queue price decides the requests.
    """
    action_set = build_action_set_costs(scenario, profile)
    policy = QueuePrice(action_set)
    table = recorder.start_table("tau-live", "Costs of LIVE episodes", LIVE)
    with (
        stage_cost_model(action_set) as path,
        closing(
            launch_live(
                scenario, profile=profile, split=SPLIT, entry=NODE_ENTRY, cost_model=str(path)
            )
        ) as system,
    ):
        for name, seed in schedule_turns(list(taus), seeds):
            tau = taus[name]
            ruled = WithTau(name=name, policy=policy, tau=tau.spec, rule=tau.rule)
            episode = run_episode(system, ruled, seed, num_requests=scenario.num_requests)
            job, outcomes = episode.job, episode.outcomes
            assert job is not None
            requests = sum(compute_cost(scenario.objective, outcome) for outcome in outcomes)
            total = requests + scenario.objective.loss_drop * job.final_loss
            missed = fmean(OutcomeQuantities(outcome).miss for outcome in outcomes)
            fallbacks = fmean(outcome.decided_by == "fallback" for outcome in outcomes)
            simulated = (
                Episodes(scenario, profile, np.array([seed])).run(Contender(policy, tau)).total[0]
            )
            mean_tau = job.num_steps / max(job.num_rounds, 1)
            of_job = (job.final_loss, job.num_rounds, mean_tau)
            table.add(name, seed, total, requests, *of_job, missed, fallbacks, simulated)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenario", nargs="?", default="rush-hours")
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="change a key of the scenario",
    )
    parser.add_argument("--profile", type=Path, help="default: any that fits, or a new one")
    parser.add_argument(
        "--traces", nargs=2, metavar=("KNOWN", "NEW"), help="files with measured uplinks"
    )
    parser.add_argument("--tech", default="", help="use only the traces with this `tech`")
    parser.add_argument(
        "--bundle",
        type=Path,
        action="append",
        default=[],
        help="a policy of `drlctl train`; may be repeated",
    )
    parser.add_argument(
        "--trainings", type=int, default=1, help="number of policies to train if no bundle is given"
    )
    parser.add_argument(
        "--out", type=Path, default=Path("runs/tau"), help="folder of these trainings"
    )
    parser.add_argument("--episodes", type=int, default=512)
    parser.add_argument(
        "--hindsight",
        type=int,
        default=24,
        metavar="EPISODES",
        help="search so many of them in hindsight",
    )
    parser.add_argument(
        "--real",
        type=int,
        default=0,
        metavar="EPISODES",
        help="repeat so many of them with real training",
    )
    parser.add_argument(
        "--live",
        type=int,
        nargs="+",
        default=[],
        metavar="SEED",
        help="episodes of evaluation.num_requests on live nodes",
    )
    return parser.parse_args()


def load_or_train_agents(
    options: argparse.Namespace, scenario: Scenario, profile: Profile
) -> list[Contender]:
    """The agents of --bundle, or else newly trained ones."""
    if options.bundle:
        bundles = [load_bundle(path) for path in options.bundle]
    else:
        bundles = [
            train(scenario, profile, seed=seed, out_dir=options.out / f"seed-{seed}").bundle
            for seed in range(options.trainings)
        ]
    return [learned(bundle, scenario) for bundle in bundles]


def show_agents(table: Savings, agents: Sequence[Contender], queue_price: QueuePrice) -> None:
    """Show the agents' taus in one row, and if there are several, also in a row for each."""
    contenders = [Contender(queue_price, agent.tau) for agent in agents]
    if contenders:
        table.show("learned", *contenders)
    if len(contenders) > 1:
        for number, contender in enumerate(contenders, start=1):
            table.show(f"learned {number}", contender)


def list_neighbouring_taus(scenario: Scenario, tau: int) -> tuple[int, ...]:
    """The job's taus just before and after this one."""
    assert scenario.job is not None
    taus = scenario.job.taus
    row = taus.index(tau)
    return taus[max(row - 1, 0) : row] + taus[row + 1 : row + 2]


def main() -> None:
    options = parse_options()
    recorder = Recorder()
    scenario, profile = ensure_pair(
        load_scenario(options.scenario, settings=options.set), path=options.profile
    )
    known = add_queue_factors(
        on_traces(scenario, options.traces[0], options.tech) if options.traces else scenario,
        profile,
    )
    new = on_traces(known, options.traces[1], options.tech) if options.traces else known

    agents = load_or_train_agents(options, known, profile)
    tuner = TauTuner(known, profile)
    rules = {name: tune(tuner) for name, tune in TUNED_TAUS.items()}
    constants = {name: str(rule) for name, rule in rules.items()}
    action_set = build_action_set_costs(known, profile)
    queue_price = QueuePrice(action_set)
    default = make_pretrained_policy(action_set)
    rules[PRETRAINED] = TauControl(make_decided_tau(known.fit, known.fit.tau.tau), default)
    ruled = partial(Contender, queue_price)
    fixed = ruled(rules[FIXED])

    def show_policies(
        file: str, title: str, profile: Profile, num_episodes: int, names: Sequence[str]
    ) -> Savings:
        episodes = Episodes(new, profile, FIRST_SEED + np.arange(num_episodes))
        table = Savings(recorder.start_table(file, title, SAVINGS), episodes, fixed)
        for name in names:
            contender = fixed if name == FIXED else ruled(rules[name])
            table.show(name, contender, note=constants.get(name, ""))
        show_agents(table, agents, queue_price)
        return table

    if options.episodes:
        table = show_policies("tau", "SIMULATED costs", profile, options.episodes, list(rules))
        if agents:
            table.show("learned, and it decides the requests too", *agents)
        # On other traces, another fixed tau may be the best.
        for tau in list_neighbouring_taus(known, fixed.tau.spec.tau):
            table.show(f"fixed tau {tau}", ruled(TauControl(make_fixed_tau(known.fit, tau))))
    if options.hindsight:
        show_hindsight(recorder, new, profile, fixed, FIRST_SEED + np.arange(options.hindsight))
    if options.real:
        show_policies(
            "tau-real",
            "SIMULATED costs, with real training",
            with_real_training(profile, new.fit),
            options.real,
            [FIXED, "threshold tau"],
        )
        show_policies(
            "tau-modelled",
            "The same episodes with the convergence model",
            profile,
            options.real,
            [FIXED, "threshold tau"],
        )
    if options.live:
        live = rules | {
            f"learned {number}": agent.tau for number, agent in enumerate(agents, start=1)
        }
        show_live(recorder, adapt_for_evaluation(new), profile, live, options.live)


if __name__ == "__main__":
    main()
