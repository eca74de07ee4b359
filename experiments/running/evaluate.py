"""Evaluation of several policies on the same seeds, in turns.

A seed determines the arrivals, the pictures and the links.  The speed of the host drifts, so all policies run on one seed before the
next begins, and each seed begins with another policy.  Live episodes with much steal time are repeated, whatever their results.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, Self

import msgspec

from drlctl.agents.policy import Policy
from drlctl.envs.scenario import Scenario
from drlctl.envs.system import SharedSystem, Step, System
from drlctl.experiments.results.records import Record, RecordWriter, SystemKind
from drlctl.experiments.running.make_records import Annotator, RecordSources
from drlctl.experiments.running.rollout import EvaluatedPolicy, Observer, run_side_by_side
from drlctl.runtime.errors import DrlctlError, InvalidInput
from drlctl.runtime.host.keep_awake import kept_awake
from drlctl.runtime.host.steal import StealMeter, is_disturbed

logger = logging.getLogger(__name__)


class EpisodeFailure(msgspec.Struct, frozen=True, kw_only=True):
    """An episode that ended with an error; it has no records."""

    policy: str
    seed: int
    error: str


class EpisodeProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of an evaluation."""

    system: SystemKind
    policy: str
    seed: int
    episode: int
    """Index of the running episode, from 0."""
    num_episodes: int
    num_ended: int
    """Requests of this episode that have ended."""
    num_requests: int
    repeated: bool = False
    """Whether this is a second attempt, because of steal time in the first."""


ShowEpisode = Callable[[EpisodeProgress], None]
"""Called after each step of an evaluation."""


class Evaluation(msgspec.Struct, frozen=True, kw_only=True):
    """The records of an evaluation in the order of the episodes, and the failed episodes."""

    records: tuple[Record, ...]
    failures: tuple[EpisodeFailure, ...]


def for_evaluation(scenario: Scenario) -> Scenario:
    """The scenario with the episode length of its evaluation.  Evaluations and their systems need this one.

    Raises InvalidInput if the number of seeds is no multiple of the number of devices, which run different seeds at the same time.
    """
    num_seeds, num_devices = len(scenario.evaluation.seeds), scenario.topology.num_devices
    if num_seeds % num_devices:
        raise InvalidInput(f"{num_devices} devices run different seeds: give a multiple of {num_devices} seeds, got {num_seeds}")
    workload = msgspec.structs.replace(scenario.workload, num_requests=scenario.evaluation.num_requests)
    return msgspec.structs.replace(scenario, workload=workload)


def schedule(names: Sequence[str], seeds: Sequence[int], num_devices: int = 1) -> list[tuple[str, tuple[int, ...]]]:
    """Turns in order: (policy, seeds that run at the same time).

    All policies run on the first seeds, then on the next ones.  The policy that begins changes from round to round.
    """
    turns = []
    for index in range(0, len(seeds), num_devices):
        shift = index * len(names) // len(seeds)
        turns += [(name, tuple(seeds[index : index + num_devices])) for name in [*names[shift:], *names[:shift]]]
    return turns


class EpisodeRunner:
    """A scenario and its system, which is started again after a failed episode.  The end of the `with` block closes it."""

    def __init__(
        self,
        scenario: Scenario,
        make_system: Callable[[], System],
        *,
        run: str = "",
        system_kind: SystemKind = "live",
        sources: RecordSources | None = None,
        fallback: Policy | None = None,
    ) -> None:
        """`scenario` comes from `for_evaluation`.  Raises what `make_system` raises."""
        self.system_kind = system_kind
        self.num_requests = scenario.workload.num_requests
        self._annotator = Annotator(run, scenario, system_kind, sources or RecordSources())
        self._fallback, self._make_system = fallback, make_system
        self._system: System | None = make_system()
        self._broken: Exception | None = None

    def run(self, name: str, policy: EvaluatedPolicy, seeds: Sequence[int], observers: Sequence[Observer] = ()) -> list[Record]:
        """Run one episode per seed at the same time.  Returns records with the policy `name`.  Raises what system and policy raise."""
        episodes = run_side_by_side(self._running(), policy, seeds, observers, num_requests=self.num_requests, fallback=self._fallback)
        return [record for episode in episodes for record in self._annotator.records(msgspec.structs.replace(episode, policy=name))]

    @property
    def num_devices(self) -> int:
        """Number of episodes that can run at the same time."""
        return 1 + len(self._system.other_devices) if isinstance(self._system, SharedSystem) else 1

    def discard(self) -> None:
        """Close the running system, if there is one.  An error in closing it is logged."""
        system, self._system = self._system, None
        try:
            if system is not None:
                system.close()
        except Exception:
            logger.warning("a failed system could not be closed", exc_info=True)

    def _running(self) -> System:
        """The running system, or a new one after `discard`.  If a start fails, all later calls raise the same error."""
        if self._broken is not None:
            raise self._broken
        if self._system is None:
            try:
                self._system = self._make_system()
            except Exception as exc:
                self._broken = exc
                raise
        return self._system

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._system is not None:
            self._system.close()


class Turn(NamedTuple):
    """One episode, or several that run at the same time."""

    runner: EpisodeRunner
    name: str
    """The policy in the records."""
    policy: EvaluatedPolicy
    seeds: tuple[int, ...]
    """One for each device that takes part."""


def evaluate(
    scenario: Scenario,
    make_system: Callable[[], System],
    policies: Mapping[str, EvaluatedPolicy],
    seeds: Iterable[int],
    *,
    run: str = "",
    system_kind: SystemKind = "live",
    sources: RecordSources | None = None,
    fallback: Policy | None = None,
    writer: RecordWriter | None = None,
    progress: ShowEpisode | None = None,
) -> Evaluation:
    """Run `scenario`, which comes from `for_evaluation`, once per policy and seed, as `run_turns` does.

    A system with several devices runs several seeds at the same time, all with the same policy.  The scenario's evaluation section
    limits the repeated episodes, and decides whether the processors are kept awake.
    Raises what the first call of `make_system` raises, and the writer's OSError.
    """
    runner = EpisodeRunner(scenario, make_system, run=run, system_kind=system_kind, sources=sources, fallback=fallback)
    with runner:
        turns = [
            Turn(runner, name, policies[name], together) for name, together in schedule(list(policies), list(seeds), runner.num_devices)
        ]
        rules = scenario.evaluation
        return run_turns(turns, max_repeats=rules.max_repeats, keep_awake=rules.keep_awake, writer=writer, progress=progress)


def run_turns(
    turns: Sequence[Turn],
    *,
    max_repeats: int = 0,
    keep_awake: bool | None = False,
    writer: RecordWriter | None = None,
    progress: ShowEpisode | None = None,
) -> Evaluation:
    """Run episodes one after another, on one runner or several, and write the records of each at its end.

    `keep_awake`: keep the processors busy during live episodes (`kept_awake`).

    At most `max_repeats` live episodes with steal time are repeated at the end, those with the most of it first.  The attempt with less
    steal time counts, whatever its results.  The records of such an episode are written after its second attempt.

    After a failed episode, the runner's system is closed and the next episode starts a new one, because its state is unknown.  If no
    system can be started, all other episodes of that runner fail too.  Raises the writer's OSError.
    """
    live = any(turn.runner.system_kind == "live" for turn in turns)
    with kept_awake(keep_awake if live else False) as awake:
        return _run_turns(turns, max_repeats, _TurnRunner(len(turns), writer, progress, awake))


def _run_turns(turns: Sequence[Turn], max_repeats: int, turn_runner: _TurnRunner) -> Evaluation:
    disturbed: list[_EndedTurn] = []
    try:
        for turn in turns:
            ended = turn_runner.run(turn)
            if ended is not None and max_repeats and is_disturbed(ended.host_steal):
                disturbed.append(ended)
            elif ended is not None:
                turn_runner.keep(ended)
        disturbed.sort(key=lambda ended: ended.host_steal or 0.0)
        for _ in range(min(max_repeats, len(disturbed))):
            first = disturbed[-1]
            again = turn_runner.run(first.turn, repeated=True)
            disturbed.pop()
            turn_runner.keep(first if again is None else _less_disturbed(first, again))
    finally:
        for ended in disturbed:
            turn_runner.keep(ended)
    return Evaluation(records=tuple(turn_runner.records), failures=tuple(turn_runner.failures))


class _EndedTurn(NamedTuple):
    """An episode that ended without an error."""

    turn: Turn
    records: list[Record]
    host_steal: float | None
    """Steal time as a share of processor time; None for a simulated episode, or if the system does not report it."""


def _less_disturbed(first: _EndedTurn, again: _EndedTurn) -> _EndedTurn:
    better = again if (again.host_steal or 0.0) < (first.host_steal or 0.0) else first
    return better._replace(records=[msgspec.structs.replace(record, attempts=2) for record in better.records])


class _TurnRunner:
    """Runs turns and collects their records and failures."""

    def __init__(self, num_episodes: int, writer: RecordWriter | None, report: ShowEpisode | None, kept_awake: bool) -> None:
        self.records: list[Record] = []
        self.failures: list[EpisodeFailure] = []
        self._num_episodes, self._writer, self._report, self._kept_awake = num_episodes, writer, report, kept_awake
        self._next = 0

    def run(self, turn: Turn, *, repeated: bool = False) -> _EndedTurn | None:
        """Run one episode; None if it failed.  A failed second attempt is not reported, because the first one counts."""
        runner, name, policy, seeds = turn
        start = EpisodeProgress(
            system=runner.system_kind,
            policy=name,
            seed=seeds[0],
            episode=self._next,
            num_episodes=max(self._num_episodes, self._next + 1),
            num_ended=0,
            num_requests=runner.num_requests,
            repeated=repeated,
        )
        self._next += 1
        meter = StealMeter()
        try:
            records = runner.run(name, policy, seeds, [partial(_report_step, self._report, start)] if self._report is not None else [])
        except Exception as exc:  # systems and policies may raise anything; the other episodes go on
            logger.warning("%s, seeds %s: episode failed: %s", name, seeds, exc, exc_info=not isinstance(exc, DrlctlError))
            if not repeated:
                self.failures += [EpisodeFailure(policy=name, seed=seed, error=f"{type(exc).__name__}: {exc}") for seed in seeds]
            runner.discard()
            return None
        steal = meter.fraction() if runner.system_kind == "live" else None
        marked = [msgspec.structs.replace(record, host_steal=steal, kept_awake=self._kept_awake) for record in records]
        return _EndedTurn(turn, marked, steal)

    def keep(self, ended: _EndedTurn) -> None:
        """Collect and write the records of an episode."""
        self.records += ended.records
        if self._writer is not None:
            self._writer.write(ended.records)


def _report_step(report: ShowEpisode, start: EpisodeProgress, step: Step, num_ended: int) -> None:
    report(msgspec.structs.replace(start, num_ended=num_ended))
