"""`drlctl demo` as a function of five steps: prepare, train, simulate, deploy, report.

The demo finds its profile as `drlctl train` does. With a shipped one, the speed of this host
changes only the live run. Every process that it starts is stopped, also after an error.
"""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.agents.training.folder import CURVE_NAME, read_curve
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.envs.cost.ranges import compute_median_rate
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.supported import (
    choose_training_steps,
    describe_unmodelled,
    list_unmodelled,
)
from drlctl.envs.stress_episode import write_stress_episode
from drlctl.experiments.compare.comparison import Comparison, Contenders, load_bundles
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.local_nodes import LocalRunner
from drlctl.experiments.compare.matchup import compare
from drlctl.experiments.compare.policies import LEARNED
from drlctl.experiments.compare.report.episodes import write_episodes
from drlctl.experiments.compare.report.summarise import summarise
from drlctl.experiments.compare.report.summary import Summary, select_heuristics
from drlctl.experiments.compare.rivals import list_rivals
from drlctl.experiments.compare.simulated_episodes import FIRST_SEED, choose_simulator
from drlctl.experiments.compare.simulation import SimulatorRunner
from drlctl.experiments.profiles.profiling import ensure_pair
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.studies.reports import write_report
from drlctl.operate.local_site import launch_live_site
from drlctl.runtime.console.output import note
from drlctl.runtime.host.imports import import_for_good
from drlctl.runtime.host.progress import Progress, scale_progress
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.profiling.profile import Profile, save_profile
from drlctl.runtime.storage.files import write_json

NUM_STEPS = 5
NUM_EPISODES = {"compiled": 250, "event-driven": 50}
"""Simulator -> the number of its episodes that give the verdict."""
MAX_TIMESTEPS = 300_000
"""Training steps, unless the scenario sets a number."""
NUM_EVALUATIONS = 10
NUM_HELD_OUT = 32
TAU_SHARE = 0.3
"""Share of the steps that train the aggregation frequency.

A short training needs most of them for the requests.
"""
BASELINES = (
    "queue-price-tuned",
    "greedy",
    "neurosurgeon-extended",
    "random",
)
"""The published method gets the agent's action set.

In its original form it may use only the full-precision model.
"""
SLOW_IMPORTS = (
    "drlctl.agents.training.train",
    "numba",
    "scipy.stats",
    "matplotlib.backends.backend_pdf",
)
"""Modules of later steps that take seconds to import.

They are imported while the workers are busy.
"""
GC_THRESHOLD = 100_000
"""Allocations between a worker's garbage collections.

With Python's default, they take 4 % of the simulator's compilation.
"""
HEARTBEAT_S = 8.0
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
    """The results of the learned policy, the best baseline and the rivals on live nodes."""


class Steps:
    """Prints the steps on stderr.

    A thread reports their progress, also during imports and while nodes start.
    """

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._status = ""

    def report(self, text: str, share: float) -> None:
        """The `Progress` callback of the current step."""
        self._status = f"{share:.0%}, {text}"

    @contextlib.contextmanager
    def step(self, name: str, text: str) -> Iterator[None]:
        """One step, with its heading and progress."""
        note(f"[{len(self.seconds) + 1}/{NUM_STEPS}] {text}")
        self._status = "working"
        started_s = time.perf_counter()
        ended = threading.Event()

        def beat() -> None:
            while not ended.wait(HEARTBEAT_S):
                note(f"      ({time.perf_counter() - started_s:.0f} s: {self._status})")

        threading.Thread(target=beat, daemon=True).start()
        try:
            yield
        finally:
            ended.set()
        self.seconds[name] = round(time.perf_counter() - started_s, 2)


def make_quick(scenario: Scenario) -> Scenario:
    """The scenario with little training and short episodes, to see that it works."""
    training = replace(
        scenario.training, timesteps=min(QUICK_TIMESTEPS, choose_training_steps(scenario))
    )
    num_requests = min(QUICK_REQUESTS, scenario.evaluation.num_requests)
    evaluation = replace(scenario.evaluation, num_requests=num_requests, max_repeats=0)
    job = scenario.job
    if job is not None:
        job = replace(job, num_recordings=1, record_s=min(QUICK_RECORD_S, job.record_s))

    return adapt_for_evaluation(
        replace(scenario, training=training, evaluation=evaluation, job=job)
    )


def run_demo(
    scenario: Scenario, root: Path, *, quick: bool, seed: int, name: str | None, model: str = ""
) -> DemoResult:
    """Run all steps.

    `quick`: train little, and run short episodes. If a step raises, the run's folder keeps the
    results so far.
    """
    steps = Steps()
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn"), _set_up_worker) as pool:
        with steps.step(
            "prepare", "build the models, compile the simulator and tune the best heuristic"
        ):
            scenario, profile = ensure_pair(make_quick(scenario) if quick else scenario, model)
            # Only the live nodes need the models, so the training does not wait for them.
            building = pool.submit(_build_models, scenario)
            scenario = _tune_heuristic(scenario, profile, pool)

        num_episodes = (
            QUICK_EPISODES
            if quick
            else scenario.scale_episodes(NUM_EPISODES[choose_simulator(scenario, ())])
        )
        runner = SimulatorRunner(num_episodes)
        seeds = runner.list_seeds(scenario)
        folder = create_run(root, scenario, seeds=seeds, learned=LEARNED, name=name)
        save_profile(profile, folder.profile)
        with steps.step("train", "train PPO from random weights in the simulator"):
            scenario, bundle = _train(
                scenario, profile, seed, folder, pool=pool, progress=steps.report
            )
            folder.save_scenario(scenario)
            steps.report("building the models", 1.0)
            building.result()
        pool.shutdown(wait=False)  # the workers exit during the next step

    with steps.step(
        "simulate", f"compare it with the baselines on {num_episodes} new simulated episodes"
    ):
        comparison = Comparison(scenario, profile, Contenders(BASELINES, load_bundles([bundle])))
        simulator, results = runner.simulate(comparison, steps.report)
        summary = summarise(folder.load_info(), scenario, results, simulator=simulator)
        write_json(folder.summary, summary)
        write_episodes(folder.episodes, results, {LEARNED: [seed]})

    baseline = select_heuristics(summary.policies, LEARNED)[0]
    with steps.step(
        "live",
        "serve live, with and without drlctl: calm, a load spike, a shrinking link, an outage",
    ):
        live = _run_live(comparison, baseline, folder, steps.report)

    with steps.step("report", "write the report"):
        write_report(folder, progress=steps.report)
    return DemoResult(
        run=str(folder.path),
        report=str(folder.report),
        bundle=str(bundle),
        seconds=steps.seconds,
        summary=summary,
        live=live,
    )


def _set_up_worker() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends it without a traceback
    gc.set_threshold(GC_THRESHOLD)


def _build_models(scenario: Scenario) -> None:
    ensure_model(scenario.model)
    if scenario.job is not None and scenario.fit.model:
        ensure_model(scenario.fit.model)


def _tune_heuristic(scenario: Scenario, profile: Profile, pool: Executor) -> Scenario:
    """The scenario with tuned queue factors."""
    note(*scenario.topology.describe_emulation(), *describe_unmodelled(list_unmodelled(scenario)))
    tuning = pool.submit(add_queue_factors, scenario, profile)
    for module in SLOW_IMPORTS:
        import_for_good(module)
    return tuning.result()


def _train(
    scenario: Scenario,
    profile: Profile,
    seed: int,
    folder: RunFolder,
    *,
    pool: Executor,
    progress: Progress,
) -> tuple[Scenario, Path]:
    """Train, and print the learning curve.

    Returns the scenario to evaluate, in which baselines use the best fixed tau, and the bundle.
    """
    from drlctl.agents.training.train import train  # imports torch, which takes seconds

    def print_point(_: str, share: float) -> None:
        point = read_curve(folder.training / CURVE_NAME)[-1]
        note(
            f"      step {point.timesteps:>7,}: reward {-point.learned_cost:.3f}, tuned heuristic"
            f" {-point.heuristic_cost:.3f}"
        )
        progress("training", share)

    timesteps = scenario.training.timesteps or min(choose_training_steps(scenario), MAX_TIMESTEPS)
    trained = train(
        scenario,
        profile,
        seed=seed,
        timesteps=timesteps,
        out_dir=folder.training,
        progress=print_point,
        num_evaluations=NUM_EVALUATIONS,
        num_held_out=NUM_HELD_OUT,
        tau_share=TAU_SHARE,
        executor=pool,
    )
    if (job := trained.bundle.manifest.cost_model.job) is not None:
        scenario = scenario.replace_fit(
            replace(scenario.fit, tau=replace(scenario.fit.tau, tau=job.tau))
        )
    return adapt_for_evaluation(scenario), trained.bundle_path


def _run_live(
    comparison: Comparison, baseline: str, folder: RunFolder, progress: Progress
) -> Summary:
    """Run the bundle, a baseline and the rivals through the stress episode, live and simulated.

    The live run is on a site that has released the bundle.
    """
    scenario, profile = comparison.scenario, comparison.profile
    usual_bytes_per_s = compute_median_rate(scenario.topology.uplink, profile.uplink, "uplink")
    run = create_run(
        folder.path, scenario, seeds=[FIRST_SEED], learned=LEARNED, name=folder.live.name
    )
    scenario = write_stress_episode(scenario, usual_bytes_per_s, FIRST_SEED, run.path)
    max_repeats = min(MAX_REPEATS, scenario.evaluation.max_repeats)
    scenario = replace(scenario, evaluation=replace(scenario.evaluation, max_repeats=max_repeats))
    run.save_scenario(scenario)

    names = [baseline, *list_rivals(scenario, profile), LEARNED]
    live = Comparison(scenario, profile, replace(comparison.contenders, names=names))
    runner = LocalRunner(launch_live_site)
    with runner.open_matchup(live, scale_progress(progress, 0.0, 0.1)) as matchup:
        return compare(matchup, run, scale_progress(progress, 0.1, 1.0))
