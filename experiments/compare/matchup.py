"""A live comparison of policies: live episodes, the same ones simulated, and the summary."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.agents.policy import Policy
from drlctl.agents.rollout import EvaluatedPolicy
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.owner_rules import OwnerRules
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import System
from drlctl.experiments.compare.evaluate import EpisodeFailure, evaluate
from drlctl.experiments.compare.make_records import RecordSources, make_latency_forecast
from drlctl.experiments.compare.report.episodes import write_episodes
from drlctl.experiments.compare.report.summarise import summarise
from drlctl.experiments.compare.report.summary import Summary, load_failures, load_summary
from drlctl.experiments.compare.sim_to_live import compare_sim_to_live
from drlctl.experiments.compare.simulated_episodes import SPLIT
from drlctl.experiments.results.columns import tabulate_arms
from drlctl.experiments.results.records import RecordWriter, read_records
from drlctl.experiments.results.runs import RunFolder
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.host.progress import Progress, ignore_progress, scale_progress
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.storage.files import write_json

LIVE_SHARE = 0.95
"""About this share of a comparison's time is live. The rest repeats it in the simulator."""


class Matchup(msgspec.Struct, frozen=True, kw_only=True):
    """The policies of an evaluation and their systems."""

    scenario: Scenario
    """The scenario, with the episode length that `adapt_for_evaluation` sets."""
    policies: Mapping[str, EvaluatedPolicy]
    rules: OwnerRules | None
    """They replace forbidden decisions, live and in the simulator."""
    make_system: Callable[[], System]
    simulated_policies: Mapping[str, EvaluatedPolicy] = {}
    """The same policies for the simulator.

    They decide in this process, also the one that the device runs live.
    """
    make_simulator: Callable[[], System] | None = None
    fallback: Policy | None = None
    """Decides in the simulator when a policy has no decision, as the device's fallback does live.
    """
    sources: RecordSources = RecordSources()
    best_heuristic: str | None = None
    """The heuristic that costs least in other episodes, to compare the learned policy with.

    None stands for the cheapest one in this evaluation.
    """


def make_record_sources(
    scenario: Scenario, profile: Profile, all_decisions: CostModel, directory: Path | None = None
) -> RecordSources:
    """The sources of a record's predicted latency and of its replay in the simulator.

    The cost model of all decisions predicts the latency.
    """
    directory = directory or ensure_model(scenario.model)
    return RecordSources(
        exit_ends=load_manifest(directory).exit_ends,
        num_examples=len(load_sample(directory, SPLIT).labels),
        forecast=make_latency_forecast(all_decisions),
        replayer=EventSystem(scenario, profile, split=SPLIT),
    )


def compare(matchup: Matchup, folder: RunFolder, progress: Progress = ignore_progress) -> Summary:
    """Evaluate all policies on the run's seeds.

    It writes records.jsonl, simulated.jsonl, episodes.csv and summary.json into the run's folder.

    Failed episodes are in `Summary.failures`. Raises InvalidInput if all failed, OSError if the
    folder cannot be written, and the exceptions of the first call of `make_system`.
    """
    info = replace(folder.load_info(), best_heuristic=matchup.best_heuristic)
    write_json(folder.info, info)
    run = partial(
        evaluate,
        matchup.scenario,
        seeds=info.seeds,
        run=info.name,
        fallback=matchup.fallback,
        rules=matchup.rules,
    )
    progress("starting the nodes", 0.0)
    with RecordWriter(folder.records) as writer:
        failures = run(
            matchup.make_system,
            matchup.policies,
            sources=matchup.sources,
            writer=writer,
            progress=scale_progress(progress, 0.0, LIVE_SHARE),
        ).failures

    if matchup.make_simulator is not None:
        sources = replace(matchup.sources, replayer=None)
        with RecordWriter(folder.simulated) as writer:
            simulated = run(
                matchup.make_simulator,
                matchup.simulated_policies,
                system_kind="simulated",
                sources=sources,
                writer=writer,
                progress=scale_progress(progress, LIVE_SHARE, 1.0),
            )
        failures += tuple(
            replace(failure, error=f"in the simulator: {failure.error}")
            for failure in simulated.failures
        )
    progress("computing the intervals", 1.0)
    return _sum_up(folder, failures)


def summarise_run(folder: RunFolder) -> Summary:
    """Compute the summary of a live run again from its files, or read that of a simulated run.

    The live run may be finished or interrupted.

    Raises InvalidInput.
    """
    if not folder.summary.exists():
        return _sum_up(folder, ())
    if folder.records.exists():
        return _sum_up(folder, load_failures(folder.summary))
    return load_summary(folder.summary)


def _sum_up(folder: RunFolder, failures: tuple[EpisodeFailure, ...]) -> Summary:
    records = read_records(folder.records)
    gap = compare_sim_to_live(
        records, tabulate_arms(read_records(folder.simulated)) if folder.simulated.exists() else {}
    )
    results = tabulate_arms(records)
    summary = summarise(
        folder.load_info(),
        folder.load_scenario(),
        results,
        records=records,
        gap=gap,
        failures=failures,
    )
    write_json(folder.summary, summary)
    write_episodes(folder.episodes, results, {})
    return summary
