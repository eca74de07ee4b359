"""`drlctl techniques` as a function: measure each technique, off and on, on the same live requests.

The speed of the host drifts, so both settings of a technique take turns in blocks: short episodes, each with its own seed.  The first
setting alternates too.  A technique that is a setting of nodes needs two sets of nodes, which run at the same time.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from drlctl.agents.heuristics.selection import Static
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.live.system import LiveSystem, launch_live
from drlctl.envs.scenario import Scenario, Techniques
from drlctl.experiments.results.records import RecordWriter
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.running.evaluate import EpisodeProgress, EpisodeRunner, Evaluation, ShowEpisode, Turn, for_evaluation, run_turns
from drlctl.experiments.studies.techniques.effects import Effect, effects
from drlctl.experiments.studies.techniques.trials import Technique, Trial, all_techniques, technique_names
from drlctl.runtime.errors import InvalidInput, unknown_name
from drlctl.runtime.files import write_json
from drlctl.runtime.profiling.profile import Profile, save_profile
from drlctl.runtime.progress import Progress
from drlctl.system.cluster import NODE_ENTRY
from drlctl.workflows.comparison.evaluation import episode_progress, with_evaluation
from drlctl.workflows.comparison.matchup import SPLIT, record_sources
from drlctl.workflows.modelling.models import show_model
from drlctl.workflows.profiles.profiling import profile_nodes, started_nodes

CODECS = ("identity", "fp16", "int8", "int8+zstd", "topk10", "identity+zstd", "identity+lz4")
"""Codecs that are measured if the scenario lists none."""
EFFECTS_NAME = "techniques.json"
DECISION_BUDGET_S = 0.2
"""Decisions are fixed here, so the device waits long for them: on a busy host a late one must not be replaced by the fallback's."""
NUM_BLOCKS, SHORTEST_BLOCK = 6, 20
"""The requests of a scenario's evaluation are divided into `NUM_BLOCKS`, of at least `SHORTEST_BLOCK` requests."""


def show_techniques(
    scenario: Scenario,
    *,
    names: tuple[str, ...] = (),
    seeds: tuple[int, ...] = (),
    num_requests: int | None = None,
    root: Path,
    run_name: str | None = None,
    progress: Progress,
) -> tuple[RunFolder, tuple[Effect, ...]]:
    """Measure every technique (or those in `names`) off and on, live; write records and techniques.json into a run folder.

    `seeds` has one seed for each block, `num_requests` is the length of a block; defaults: `in_blocks`.  Failed episodes are in
    `Effect.lost`.  Raises InvalidInput for an unknown name and for a technique without a block both off and on, and what `profile_nodes`
    and `create_run` raise.
    """
    check_names(names, scenario)
    shown = with_all_techniques(in_blocks(scenario), names)
    evaluated = for_evaluation(with_evaluation(shown, seeds, num_requests))
    with started_nodes(evaluated) as nodes:
        profile, _ = profile_nodes(evaluated, nodes, lambda text, share: progress(text, share * 0.2))
    chosen = _chosen(all_techniques(evaluated, build_cost_model(profile, evaluated)), names)
    folder = create_run(root, evaluated, command=["drlctl", *sys.argv[1:]], seeds=evaluated.evaluation.seeds, learned=None, name=run_name)
    save_profile(profile, folder.path / "profile.json")
    outcome = _run_all(chosen, profile, folder, episode_progress(lambda text, share: progress(text, 0.2 + share * 0.8)))
    found = effects(chosen, outcome.records, outcome.failures)
    write_json(folder.path / EFFECTS_NAME, found)
    return folder, found


def check_names(names: Iterable[str], scenario: Scenario) -> None:
    """Raise InvalidInput for a technique that the scenario's model and codecs cannot have."""
    known = technique_names(show_model(scenario.model).variants, _codecs(scenario))
    for name in names:
        if name not in known:
            raise InvalidInput(unknown_name("technique", name, known))


def _codecs(scenario: Scenario) -> tuple[str, ...]:
    return scenario.techniques.codecs if len(scenario.techniques.codecs) > 1 else CODECS


def in_blocks(scenario: Scenario) -> Scenario:
    """The scenario evaluated on as many requests, in shorter episodes."""
    seeds, num_requests = scenario.evaluation.seeds, scenario.evaluation.num_requests
    length = max(SHORTEST_BLOCK, -(-len(seeds) * num_requests // NUM_BLOCKS))
    evaluation = msgspec.structs.replace(scenario.evaluation, seeds=tuple(range(seeds[0], seeds[0] + NUM_BLOCKS)), num_requests=length)
    return msgspec.structs.replace(scenario, evaluation=evaluation)


def in_turns(techniques: Iterable[Technique], seeds: Iterable[int]) -> list[tuple[int, str, Trial]]:
    """(seed, policy, trial) in order.  Off and on of a technique follow each other in every block; in every second block on comes first."""
    turns = []
    for block, seed in enumerate(seeds):
        for technique in techniques:
            pair = list(zip(technique.policy_names, (technique.off, technique.on), strict=True))
            turns += [(seed, name, trial) for name, trial in (reversed(pair) if block % 2 else pair)]
    return turns


def with_all_techniques(scenario: Scenario, names: tuple[str, ...]) -> Scenario:
    """The scenario with early exits and all codecs: its own if it lists any; if `names` are given, only the codecs among them."""
    codecs = _codecs(scenario)
    if names:
        codecs = tuple(codec for codec in codecs if codec == "identity" or f"codec {codec}" in names)
    topology = msgspec.structs.replace(scenario.topology, decision_budget_s=max(DECISION_BUDGET_S, scenario.topology.decision_budget_s))
    return msgspec.structs.replace(scenario, topology=topology, techniques=Techniques(codecs=codecs, picture_codecs=(), early_exit=True))


def _run_all(techniques: tuple[Technique, ...], profile: Profile, folder: RunFolder, progress: ShowEpisode) -> Evaluation:
    """Run all trials, in groups of techniques that need the same nodes."""
    groups: dict[bytes, list[Technique]] = {}
    for technique in techniques:
        groups.setdefault(msgspec.json.encode([technique.off.scenario, technique.on.scenario]), []).append(technique)
    evaluated = Evaluation(records=(), failures=())
    with RecordWriter(folder.records) as writer:
        for group in groups.values():
            shown = _part(progress, len(evaluated.records), len(techniques), group)
            more = _run_group(group, profile, folder.path.name, writer, shown)
            evaluated = Evaluation(records=evaluated.records + more.records, failures=evaluated.failures + more.failures)
    return evaluated


def _run_group(group: list[Technique], profile: Profile, run: str, writer: RecordWriter, progress: ShowEpisode) -> Evaluation:
    """Measure techniques whose scenarios are the same two, or one."""
    with contextlib.ExitStack() as stack:
        runners: dict[bytes, EpisodeRunner] = {}
        for scenario in (group[0].off.scenario, group[0].on.scenario):
            key = msgspec.json.encode(scenario)
            if key not in runners:
                runners[key] = stack.enter_context(_runner(scenario, profile, run))
        turns = [
            Turn(runners[msgspec.json.encode(trial.scenario)], name, Static(name, trial.decision), (seed,))
            for seed, name, trial in in_turns(group, group[0].off.scenario.evaluation.seeds)
        ]
        return run_turns(turns, keep_awake=group[0].off.scenario.evaluation.keep_awake, writer=writer, progress=progress)


def _runner(scenario: Scenario, profile: Profile, run: str) -> EpisodeRunner:
    sources = record_sources(scenario, profile, build_cost_model(profile, scenario))
    return EpisodeRunner(scenario, _launcher(scenario, profile), run=run, sources=sources)


def _launcher(scenario: Scenario, profile: Profile) -> Callable[[], LiveSystem]:
    return lambda: launch_live(scenario, profile=profile, split=SPLIT, entry=NODE_ENTRY)


def _part(progress: ShowEpisode, num_before: int, num_techniques: int, group: list[Technique]) -> ShowEpisode:
    """The progress of one group as a share of all groups, after `num_before` records."""

    def show(state: EpisodeProgress) -> None:
        before, per_technique = num_before // state.num_requests, state.num_episodes // len(group)
        progress(msgspec.structs.replace(state, episode=before + state.episode, num_episodes=num_techniques * per_technique))

    return show


def _chosen(every: tuple[Technique, ...], names: tuple[str, ...]) -> tuple[Technique, ...]:
    known = {technique.name: technique for technique in every}
    for name in names:
        if name not in known:
            raise InvalidInput(unknown_name("technique of this model", name, known))
    return tuple(known[name] for name in names) if names else every
