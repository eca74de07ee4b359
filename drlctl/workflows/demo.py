"""`drlctl demo` as a function of four steps: train, simulate, check live, report.

The demo finds its profile as `drlctl train` does.  With a shipped one, the speed of this host changes only the live check.
Every process that it starts is stopped, also after an error.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.agents.training.train import train
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.console.output import ProgressLine, note
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.supported import choose_training_steps, describe_training_gaps
from drlctl.experiments.results.records import read_records
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.running.evaluate import adapt_for_evaluation
from drlctl.experiments.running.sim_to_live import compare_sim_to_live
from drlctl.experiments.studies.policies.comparison import compare
from drlctl.experiments.studies.policies.simulated import FIRST_SEED, Simulated, choose_simulator
from drlctl.experiments.studies.policies.summarise import summarise
from drlctl.experiments.studies.policies.summary import Summary, select_heuristics
from drlctl.experiments.studies.reports import write_report
from drlctl.runtime.files import write_json
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.profiling.profile import Profile, save_profile
from drlctl.workflows.comparison.matchup import open_live_matchup
from drlctl.workflows.comparison.policies import LEARNED, get_default_simulated_names
from drlctl.workflows.comparison.simulation import SimulatedPart, simulate_part, simulate_parts
from drlctl.workflows.profiles.profiling import ensure_pair

NUM_STEPS = 4
NUM_EPISODES = {"compiled": 300, "event-driven": 50}
"""Simulator -> the number of its episodes that give the verdict."""
MAX_TIMESTEPS = 300_000
"""Decisions to learn from, unless the scenario sets a number."""
NUM_EVALUATIONS = 4
"""Evaluations on held-out episodes during the training.  `drlctl train` makes ten."""
LEFT_OUT = ("generalist", "queue-price")
"""Heuristics that the demo skips: training begins with the generalist, and the queue price takes part with its tuned factors."""
NUM_LIVE_EPISODES = 2
MAX_REPEATS = 1
"""Live episodes that may be repeated because of steal time."""
QUICK_EPISODES = 20
QUICK_TIMESTEPS = 20_000
QUICK_REQUESTS = 60
QUICK_RECORD_S = 15.0


class DemoResult(msgspec.Struct, frozen=True, kw_only=True):
    """The results of the demo."""

    run: str
    """The run's folder."""
    report: str
    bundle: str
    seconds: dict[str, float]
    """Step -> its duration, s."""
    summary: Summary
    """The results of all policies in the simulator."""
    live: Summary
    """The results of the learned policy and of the best rule on live nodes."""


class Steps:
    """Print headings and durations of the steps on stderr."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}

    @contextlib.contextmanager
    def step(self, name: str, text: str) -> Iterator[ProgressLine]:
        """One step, with its heading, progress and duration."""
        note(f"[{len(self.seconds) + 1}/{NUM_STEPS}] {text}")
        started_s = time.perf_counter()
        with ProgressLine() as line:
            yield line
        self.seconds[name] = round(time.perf_counter() - started_s, 2)
        note(f"      done in {self.seconds[name]:.1f} s")


def shorten_training(scenario: Scenario) -> Scenario:
    """The scenario with a training of at most MAX_TIMESTEPS decisions, unless it sets its own number."""
    if scenario.training.timesteps or choose_training_steps(scenario) <= MAX_TIMESTEPS:
        return scenario
    training = replace(scenario.training, timesteps=MAX_TIMESTEPS)
    return replace(scenario, training=training)


def make_quick(scenario: Scenario) -> Scenario:
    """The scenario with little training and one short live episode per policy, to see that it works."""
    training = replace(scenario.training, timesteps=min(QUICK_TIMESTEPS, choose_training_steps(scenario)))
    num_requests = min(QUICK_REQUESTS, scenario.evaluation.num_requests)
    seeds = scenario.evaluation.seeds[:1]
    evaluation = replace(scenario.evaluation, seeds=seeds, num_requests=num_requests, max_repeats=0)
    job = scenario.job
    if job is not None:
        job = replace(job, num_recordings=1, record_s=min(QUICK_RECORD_S, job.record_s))
    return replace(scenario, training=training, evaluation=evaluation, job=job)


def run_demo(scenario: Scenario, root: Path, *, quick: bool, seed: int, name: str | None, model: str = "") -> DemoResult:
    """Run all steps.  `quick`: train little, and run short episodes.  If a step raises, the run's folder keeps the results so far."""
    steps = Steps()
    scenario = make_quick(scenario) if quick else shorten_training(scenario)
    note(*scenario.topology.describe_emulation(), *describe_training_gaps(scenario))
    scenario, profile = ensure_pair(scenario, model)
    seeds = range(
        FIRST_SEED, FIRST_SEED + (QUICK_EPISODES if quick else scenario.scale_episodes(NUM_EPISODES[choose_simulator(scenario, ())]))
    )
    folder = create_run(root, adapt_for_evaluation(scenario), seeds=seeds, learned=LEARNED, name=name)
    save_profile(profile, folder.profile)
    evaluated, bundle, simulated = learn_and_simulate(steps, scenario, profile, seed, seeds, folder)
    summary = summarise(folder.load_info(), evaluated, simulated.results, simulator=simulated.simulator)
    write_json(folder.summary, summary)
    live = check_live(steps, evaluated, profile, bundle, summary, folder)
    with steps.step("report", "write the report"):
        summary = replace(summary, sim_to_live=compare_sim_to_live(read_records(RunFolder(folder.live).records), simulated.results))
        write_json(folder.summary, summary)
        write_report(folder)
    return DemoResult(
        run=str(folder.path), report=str(folder.report), bundle=str(bundle), seconds=steps.seconds, summary=summary, live=live
    )


def learn_and_simulate(
    steps: Steps, scenario: Scenario, profile: Profile, seed: int, seeds: range, folder: RunFolder
) -> tuple[Scenario, Path, Simulated]:
    """Tune the queue price, train a policy with PPO, and simulate all policies on `seeds`.

    During the training, a second process builds the model and simulates the heuristics.
    Returns the evaluated scenario with the tuned factors, the folder of the bundle, and the results.
    """
    timesteps = choose_training_steps(scenario)
    names = tuple(name for name in get_default_simulated_names(scenario) if name not in LEFT_OUT)
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        model = pool.submit(ensure_model, scenario.model)
        with steps.step("train", f"tune the best rule and train a policy in the simulator, {timesteps} decisions") as line:
            scenario = add_queue_factors(scenario, profile)
            rules = SimulatedPart(scenario=adapt_for_evaluation(scenario), profile=profile, names=names, seeds=seeds)
            of_rules = pool.submit(simulate_part, rules)
            trained = train(scenario, profile, seed=seed, out_dir=folder.training, progress=line, num_evaluations=NUM_EVALUATIONS)
        with steps.step("simulate", f"compare it with the heuristics on {len(seeds)} other simulated episodes") as line:
            learned = replace(rules, names=(LEARNED,), bundles={str(trained.bundle_path): trained.bundle})
            simulated = simulate_parts([learned], done=[(rules, of_rules.result())], progress=line)
        model.result()
    return rules.scenario, trained.bundle_path, simulated


def check_live(steps: Steps, evaluated: Scenario, profile: Profile, bundle: Path, summary: Summary, folder: RunFolder) -> Summary:
    """Run the first of the simulated episodes live on a site: the released bundle, and the cheapest heuristic."""
    names = select_heuristics(summary.policies, LEARNED)[:1]
    num_episodes = min(len(evaluated.evaluation.seeds), NUM_LIVE_EPISODES)
    seeds = summary.seeds[:num_episodes]
    evaluation = replace(evaluated.evaluation, seeds=seeds, max_repeats=min(MAX_REPEATS, evaluated.evaluation.max_repeats))
    scenario = replace(evaluated, evaluation=evaluation)
    with (
        steps.step("live", f"deploy the policy on a live site, and compare it with {names[0]}") as line,
        open_live_matchup(scenario, profile, names, bundle) as matchup,
    ):
        check = create_run(folder.path, scenario, seeds=seeds, learned=LEARNED, name=folder.live.name)
        return compare(replace(matchup, make_simulator=None), check, line)
