"""`drlctl demo` as a function of seven steps: build, start, measure, train, serve, compare, report.

`run_demo` passes the result of each step to the next ones.  Every process that it starts is stopped, also after an error.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from drlctl.agents.training.train import TrainResult, train
from drlctl.agents.tuning.queue_factors import with_queue_factors
from drlctl.console.output import ProgressLine, note
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.supported import training_notice, training_steps
from drlctl.experiments.results.metrics import saving_text
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.running.evaluate import for_evaluation
from drlctl.experiments.studies.policies.comparison import Matchup
from drlctl.experiments.studies.policies.report import write_report
from drlctl.experiments.studies.policies.summary import Summary
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.node.launch import RunningNodes
from drlctl.runtime.profiling.profile import Profile, save_profile
from drlctl.workflows.comparison.evaluation import run_rounds
from drlctl.workflows.comparison.matchup import SPLIT, live_matchup
from drlctl.workflows.comparison.policies import LEARNED, default_names
from drlctl.workflows.profiles.job_profiling import job_lines
from drlctl.workflows.profiles.profiling import profile_nodes, started_nodes
from drlctl.workflows.training.progress import training_progress

NUM_STEPS = 7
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


def quickened(scenario: Scenario) -> Scenario:
    """The scenario with little training and one short episode per policy, to see that it works."""
    training = msgspec.structs.replace(scenario.training, timesteps=min(QUICK_TIMESTEPS, training_steps(scenario)))
    num_requests = min(QUICK_REQUESTS, scenario.evaluation.num_requests)
    seeds = scenario.evaluation.seeds[:1]
    evaluation = msgspec.structs.replace(scenario.evaluation, seeds=seeds, num_requests=num_requests, max_repeats=0)
    job = scenario.job
    if job is not None:
        job = msgspec.structs.replace(job, num_recordings=1, record_s=min(QUICK_RECORD_S, job.record_s))
    return msgspec.structs.replace(scenario, training=training, evaluation=evaluation, job=job)


def run_demo(scenario: Scenario, root: Path, *, seed: int = 0, name: str | None = None) -> DemoResult:
    """Run all steps.  If one raises, the run's folder keeps the results so far."""
    steps = Steps()
    evaluated = for_evaluation(scenario)
    for line in (*scenario.topology.emulation_notice(), *training_notice(scenario)):
        note(line)
    folder = create_run(root, evaluated, command=["drlctl", *sys.argv[1:]], seeds=evaluated.evaluation.seeds, learned=LEARNED, name=name)
    build_model(steps, scenario)
    with contextlib.ExitStack() as stack:
        nodes = start_nodes(steps, scenario, stack)
        profile = measure(steps, scenario, nodes, folder)
    result = learn(steps, scenario, profile, seed, folder)
    with contextlib.ExitStack() as stack:
        matchup = serve(steps, evaluated, profile, result.bundle_path, stack)
        summary = compare_live(steps, matchup, folder)
    report = make_report(steps, folder)
    return DemoResult(run=str(folder.path), report=str(report), bundle=str(result.bundle_path), seconds=steps.seconds, summary=summary)


def build_model(steps: Steps, scenario: Scenario) -> None:
    """Build a network with early exits in several variants, or find it in the cache."""
    with steps.step("model", f"build the model {scenario.model}, unless it is in the cache") as line:
        manifest = load_manifest(ensure_model(scenario.model, progress=line))
    exits = ", ".join(f"after {end} stages" for end in manifest.exit_ends)
    note(f"      {manifest.num_stages} stages, exits {exits}; accuracy on the test split:")
    for name, variant in sorted(manifest.variants.items()):
        accuracy = "  ".join(f"exit {exit} {share:.1%}" for exit, share in enumerate(variant.accuracy[SPLIT]))
        note(f"      {name:<5} accuracy {accuracy}   {variant.size_bytes / 1e6:.2f} MB")


def start_nodes(steps: Steps, scenario: Scenario, stack: contextlib.ExitStack) -> RunningNodes:
    """Start device, edge and cloud as processes."""
    with steps.step("nodes", "start device, edge and cloud"):
        nodes = stack.enter_context(started_nodes(scenario))
        note("      " + ", ".join(f"{tier} {address}" for tier, address in nodes.addresses.items()))
    return nodes


def measure(steps: Steps, scenario: Scenario, nodes: RunningNodes, folder: RunFolder) -> Profile:
    """Measure each stage of each variant on each tier, and calibrate the simulator on live requests."""
    with steps.step("profile", "measure the model on them") as line:
        profile, residuals = profile_nodes(scenario, nodes, line)
        save_profile(profile, folder.profile)
    for variant, info in sorted(profile.variants.items()):
        whole_ms = "  ".join(f"{tier} {(sum(seconds) + info.head_s[tier][-1]) * 1e3:.1f} ms" for tier, seconds in info.stage_s.items())
        note(f"      {variant:<5} full model {whole_ms}   bytes at the cuts {', '.join(str(size) for size in info.cut_bytes)}")
    for name, link in (("uplink", profile.uplink), ("wan", profile.wan)):
        note(f"      {name} {link.rate_bytes_per_s * 8e-6:.2f} Mbit/s, {link.delay_s * 1e3:.1f} ms one way")
    memory = ", ".join(f"{tier} {size / 1e6:.0f} MB" for tier, size in profile.memory_bytes.items())
    note(f"      memory {memory}; profile: {folder.profile}")
    note(f"      median error of the calibrated simulator: {residuals.median_abs_fraction:.1%} over {residuals.num_requests} requests")
    for text in job_lines(profile.job) if profile.job is not None else ():
        note(f"      {text}")
    for notice in (*residuals.busy_notice(), *profile.steal_notice()):
        note(f"      {notice}")
    return profile


def learn(steps: Steps, scenario: Scenario, profile: Profile, seed: int, folder: RunFolder) -> TrainResult:
    """Train a policy with PPO in the calibrated simulator; the best one so far is a bundle on disk."""
    timesteps = training_steps(scenario)
    with steps.step("train", f"train in the simulator, {timesteps} decisions") as line:
        scenario = with_queue_factors(scenario, profile)
        result = train(scenario, profile, seed=seed, out_dir=folder.training, progress=training_progress(line, timesteps))
    saving = saving_text(result.gain_fraction, "the queue price's cost")
    note(f"      in the simulator the learned policy {saving}")
    return result


def serve(steps: Steps, evaluated: Scenario, profile: Profile, bundle: Path, stack: contextlib.ExitStack) -> Matchup:
    """The bundle in a daemon, `drlctl serve`, that the device will ask for each request."""
    with steps.step("serve", f"serve the bundle {bundle}"):
        return stack.enter_context(live_matchup(evaluated, profile, default_names(evaluated), bundle))


def compare_live(steps: Steps, matchup: Matchup, folder: RunFolder) -> Summary:
    """Compare the learned policy with the heuristics on the same arrivals, pictures and links, live and then in the simulator."""
    num_requests, num_rounds = matchup.scenario.workload.num_requests, len(matchup.scenario.evaluation.seeds)
    with steps.step("play", f"compare {len(matchup.policies)} policies live; rounds: {num_rounds}, requests: {num_requests}") as line:
        return run_rounds(matchup, folder, line)


def make_report(steps: Steps, folder: RunFolder) -> Path:
    """Write report.html with its figures."""
    with steps.step("report", "write the report"):
        return write_report(folder)
