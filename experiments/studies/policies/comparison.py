"""A whole evaluation: episodes on the live system, the same ones in the simulator, and the summary."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from drlctl.agents.policy import Policy
from drlctl.envs.scenario import Scenario
from drlctl.envs.system import System
from drlctl.experiments.results.records import RecordWriter, SystemKind, read_records
from drlctl.experiments.results.runs import JOBS_NAME, RunFolder
from drlctl.experiments.running.evaluate import EpisodeFailure, Evaluation, ShowEpisode, ShowRecords, evaluate
from drlctl.experiments.running.make_records import RecordSources
from drlctl.experiments.running.rollout import EvaluatedPolicy
from drlctl.experiments.studies.policies.summarise import summarise
from drlctl.experiments.studies.policies.summary import Summary, load_failures
from drlctl.experiments.studies.policies.tables import write_tables
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.files import write_json


class Matchup(msgspec.Struct, frozen=True, kw_only=True):
    """The policies of an evaluation and their systems."""

    scenario: Scenario
    """From `for_evaluation`."""
    policies: Mapping[str, EvaluatedPolicy]
    make_system: Callable[[], System]
    system_kind: SystemKind = "live"
    """The kind of system that `make_system` returns; "simulated" for a run without a live one."""
    simulated_policies: Mapping[str, EvaluatedPolicy] = {}
    """The same policies for the simulator.  They decide in this process, also the one that a daemon serves live."""
    make_simulator: Callable[[], System] | None = None
    fallback: Policy | None = None
    """Decides in the simulator when a policy has no decision, as the device's fallback does live."""
    sources: RecordSources = RecordSources()
    best_heuristic: str | None = None
    """The heuristic that costs least in other episodes, to compare the learned policy with; None: the cheapest in this evaluation."""


def compare(matchup: Matchup, folder: RunFolder, progress: ShowEpisode | None = None, episode_ended: ShowRecords | None = None) -> Summary:
    """Evaluate all policies on the run's seeds, and write records.jsonl, simulated.jsonl, summary.json and tables/ into its folder.

    Failed episodes are in `Summary.failures`.  Raises InvalidInput if all failed, OSError if the folder cannot be written, and the
    exceptions of the first call of `make_system`.
    """
    write_json(folder.info, msgspec.structs.replace(folder.load_info(), best_heuristic=matchup.best_heuristic))
    live = _run_live(matchup, folder, progress, episode_ended)
    failures = [*live.failures, *_run_simulated(matchup, folder, progress)]
    return _sum_up(folder, tuple(failures))


def summarise_run(folder: RunFolder) -> Summary:
    """Compute the summary of a finished or interrupted run again, from its files.  Raises InvalidInput."""
    if (folder.path / JOBS_NAME).exists():
        raise InvalidInput(f"{folder.path} is a run of `drlctl fit`: its figures are in {folder.summary.name} and {folder.rounds.name}")
    failures = load_failures(folder.summary) if folder.summary.exists() else ()
    return _sum_up(folder, failures)


def _run_live(matchup: Matchup, folder: RunFolder, progress: ShowEpisode | None, episode_ended: ShowRecords | None) -> Evaluation:
    with RecordWriter(folder.records) as writer:
        return evaluate(
            matchup.scenario,
            matchup.make_system,
            matchup.policies,
            folder.load_info().seeds,
            run=folder.path.name,
            system_kind=matchup.system_kind,
            sources=matchup.sources,
            fallback=matchup.fallback,
            writer=writer,
            progress=progress,
            episode_ended=episode_ended,
        )


def _run_simulated(matchup: Matchup, folder: RunFolder, progress: ShowEpisode | None) -> list[EpisodeFailure]:
    """Evaluate the same policies in the simulator.  Returns the failed episodes."""
    if matchup.make_simulator is None or not matchup.simulated_policies:
        return []
    with RecordWriter(folder.simulated) as writer:
        simulated = evaluate(
            matchup.scenario,
            matchup.make_simulator,
            matchup.simulated_policies,
            folder.load_info().seeds,
            run=folder.path.name,
            system_kind="simulated",
            sources=msgspec.structs.replace(matchup.sources, replayer=None),
            fallback=matchup.fallback,
            writer=writer,
            progress=progress,
        )
    return [msgspec.structs.replace(failure, error=f"in the simulator: {failure.error}") for failure in simulated.failures]


def _sum_up(folder: RunFolder, failures: tuple[EpisodeFailure, ...]) -> Summary:
    info, records = folder.load_info(), read_records(folder.records)
    summary = summarise(
        info,
        folder.load_scenario(),
        records,
        simulated=read_records(folder.simulated) if folder.simulated.exists() else (),
        failures=failures,
        learned=info.learned,
    )
    write_json(folder.summary, summary)
    write_tables(folder.tables, records, summary)
    return summary
