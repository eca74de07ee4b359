"""`drlctl study techniques` as a function: measure each technique off and on, with live requests.

Both settings get the same requests.

The speed of the host drifts, so both settings of a technique take turns in blocks: short episodes,
each with its own seed. The first setting alternates too. A technique that is a setting of nodes
needs two sets of nodes, which run at the same time. A technique is something like a codec, early
exits, a cache or batching. A trial here is one of its two settings: a scenario and a fixed
decision.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.agents.device.fallback import NODE_ENTRY
from drlctl.agents.heuristics.selection import Static
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_cascades
from drlctl.envs.live.system import launch_live
from drlctl.envs.lossy import LossyConfig
from drlctl.envs.scenario import Scenario
from drlctl.experiments.compare.evaluate import (
    EpisodeFailure,
    EpisodeRunner,
    Evaluation,
    Turn,
    adapt_for_evaluation,
    override_evaluation,
    run_turns,
)
from drlctl.experiments.compare.matchup import make_record_sources
from drlctl.experiments.compare.simulated_episodes import SPLIT
from drlctl.experiments.profiles.profiling import profile_live
from drlctl.experiments.results.records import Record, RecordWriter
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.studies.techniques.effects import EFFECTS_NAME, Effect, compute_effects
from drlctl.experiments.studies.techniques.trials import (
    Technique,
    TechniqueTrial,
    list_technique_names,
    make_all_techniques,
)
from drlctl.runtime.artifacts.losses import ALL_TECHNIQUES, CONFIDENT_EXITS
from drlctl.runtime.errors import InvalidInput, describe_unknown_name
from drlctl.runtime.host.progress import Progress, scale_progress
from drlctl.runtime.profiling.profile import Profile, save_profile
from drlctl.runtime.storage.files import write_json
from drlctl.workflows.modelling.models import show_model

CODECS = ("identity", "fp16", "int8", "int8+zstd", "topk10", "identity+zstd", "identity+lz4")
"""Codecs that are measured if the scenario lists none."""
DECISION_BUDGET_S = 0.2
"""The device's long wait for a decision.

Decisions are fixed here, so on a busy host the fallback must not replace a late one.
"""
NUM_BLOCKS = 6
SHORTEST_BLOCK = 20
"""An evaluation's requests are divided into NUM_BLOCKS blocks of at least this many requests."""
PROFILE_SHARE = 0.2
"""Share of profiling in the progress."""


def run_techniques(
    scenario: Scenario,
    *,
    names: tuple[str, ...] = (),
    seeds: tuple[int, ...] = (),
    num_requests: int | None = None,
    root: Path,
    run_name: str | None = None,
    progress: Progress,
) -> tuple[RunFolder, tuple[Effect, ...]]:
    """Measure every technique, or those in `names`, off and on with live requests.

    The records and techniques.json go into a new run folder.

    `seeds` has one seed for each block, `num_requests` is the length of a block; defaults:
    `split_into_blocks`. Failed episodes are in `Effect.lost`. Raises InvalidInput for an unknown
    name and for a technique without a block both off and on, and what `profile_live` and
    `create_run` raise.
    """
    entry = show_model(scenario.model)
    _check_names(names, list_technique_names(entry.variants, _choose_codecs(scenario)), "technique")
    shown = enable_techniques(split_into_blocks(scenario), names)
    evaluated = adapt_for_evaluation(override_evaluation(shown, seeds, num_requests))
    profile, _ = profile_live(evaluated, scale_progress(progress, 0.0, PROFILE_SHARE))
    techniques = make_all_techniques(
        evaluated, build_cost_model(profile, evaluated), list_cascades(profile)
    )
    known = {technique.name: technique for technique in techniques}
    _check_names(names, known, "technique of this model")
    chosen = [known[name] for name in names or known]
    folder = create_run(root, evaluated, seeds=evaluated.evaluation.seeds, name=run_name)
    save_profile(profile, folder.profile)
    found = _measure(chosen, profile, folder, scale_progress(progress, PROFILE_SHARE, 1.0))
    write_json(folder.path / EFFECTS_NAME, found)
    return folder, found


def _check_names(names: Iterable[str], known: Collection[str], what: str) -> None:
    for name in names:
        if name not in known:
            raise InvalidInput(describe_unknown_name(what, name, known))


def _choose_codecs(scenario: Scenario) -> tuple[str, ...]:
    if len(scenario.techniques.codecs) > 1:
        return scenario.techniques.codecs
    return CODECS


def split_into_blocks(scenario: Scenario) -> Scenario:
    """The scenario evaluated on as many requests, in shorter episodes."""
    seeds = scenario.evaluation.seeds
    num_requests = scenario.evaluation.num_requests
    # The division rounds up.
    length = max(SHORTEST_BLOCK, -(-len(seeds) * num_requests // NUM_BLOCKS))
    evaluation = replace(
        scenario.evaluation,
        seeds=tuple(range(seeds[0], seeds[0] + NUM_BLOCKS)),
        num_requests=length,
    )
    return replace(scenario, evaluation=evaluation)


def alternate_trials(
    techniques: Iterable[Technique], seeds: Iterable[int]
) -> list[tuple[int, str, TechniqueTrial]]:
    """(seed, policy, trial) in order.

    Off and on of a technique follow each other in every block; in every second block on comes
    first.
    """
    turns = []
    for block, seed in enumerate(seeds):
        for technique in techniques:
            pair = list(zip(technique.policy_names, (technique.off, technique.on), strict=True))
            turns += [
                (seed, name, trial) for name, trial in (reversed(pair) if block % 2 else pair)
            ]
    return turns


def enable_techniques(scenario: Scenario, names: tuple[str, ...]) -> Scenario:
    """The scenario with early exits and all codecs, which are its own if it lists any.

    If `names` are given, only the codecs among them stay.
    """
    codecs = _choose_codecs(scenario)
    if names:
        codecs = tuple(
            codec for codec in codecs if codec == "identity" or f"codec {codec}" in names
        )

    topology = replace(
        scenario.topology,
        decision_budget_s=max(DECISION_BUDGET_S, scenario.topology.decision_budget_s),
    )
    lossy = LossyConfig(always=(ALL_TECHNIQUES, CONFIDENT_EXITS))
    return replace(scenario, topology=topology, codecs=codecs, lossy=lossy)


def _measure(
    techniques: Sequence[Technique], profile: Profile, folder: RunFolder, progress: Progress
) -> tuple[Effect, ...]:
    """Run all trials, in groups of techniques that need the same nodes."""
    groups: dict[bytes, list[Technique]] = {}
    for technique in techniques:
        groups.setdefault(
            msgspec.json.encode([technique.off.scenario, technique.on.scenario]), []
        ).append(technique)

    records: list[Record] = []
    failures: list[EpisodeFailure] = []
    done = 0.0
    with RecordWriter(folder.records) as writer:
        for group in groups.values():
            share = len(group) / len(techniques)
            evaluation = _run_group(
                group,
                profile,
                folder.path.name,
                writer,
                scale_progress(progress, done, done + share),
            )
            records += evaluation.records
            failures += evaluation.failures
            done += share
    return compute_effects(techniques, records, failures)


def _run_group(
    group: list[Technique], profile: Profile, run: str, writer: RecordWriter, progress: Progress
) -> Evaluation:
    """Measure techniques that share their scenario for off and their scenario for on.

    The two may be the same.
    """
    off = group[0].off.scenario
    on = group[0].on.scenario
    with contextlib.ExitStack() as stack:
        off_runner = stack.enter_context(_make_runner(off, profile, run))
        on_runner = off_runner if on == off else stack.enter_context(_make_runner(on, profile, run))
        turns = [
            Turn(
                off_runner if trial.scenario == off else on_runner,
                name,
                Static(name, trial.decision),
                seed,
            )
            for seed, name, trial in alternate_trials(group, off.evaluation.seeds)
        ]
        return run_turns(
            turns, keep_awake=off.evaluation.keep_awake, writer=writer, progress=progress
        )


def _make_runner(scenario: Scenario, profile: Profile, run: str) -> EpisodeRunner:
    sources = make_record_sources(scenario, profile, build_cost_model(profile, scenario))
    return EpisodeRunner(
        scenario,
        lambda: launch_live(scenario, profile=profile, split=SPLIT, entry=NODE_ENTRY),
        run=run,
        sources=sources,
    )
