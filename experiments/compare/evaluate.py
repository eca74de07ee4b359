"""Evaluation of several policies on the same seeds, in turns.

A seed determines the arrivals, the images and the links. The speed of the host drifts, so all
policies run on one seed before the next begins, and each seed begins with another policy. Live
episodes with much steal time are repeated, whatever their results.

`evaluate` makes a `Turn` for each policy and seed. `run_turns` runs them, each on its
`EpisodeRunner`, which owns the system.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, Self

import msgspec
from msgspec.structs import replace

from drlctl.agents.policy import Policy
from drlctl.agents.rollout import EvaluatedPolicy, run_on_all_devices
from drlctl.envs.cost.owner_rules import OwnerRules
from drlctl.envs.scenario import Scenario
from drlctl.envs.system import System
from drlctl.experiments.compare.make_records import Annotator, RecordSources
from drlctl.experiments.results.records import Record, RecordWriter, SystemKind
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.host.keep_awake import keep_host_awake
from drlctl.runtime.host.progress import Progress, divide_progress, ignore_progress, scale_progress
from drlctl.runtime.host.steal import StealMeter, is_disturbed

logger = logging.getLogger(__name__)


class EpisodeFailure(msgspec.Struct, frozen=True, kw_only=True):
    """An episode that ended with an error; it has no records."""

    policy: str
    seed: int
    error: str


class Evaluation(msgspec.Struct, frozen=True, kw_only=True):
    """The records of an evaluation in the order of the episodes, and the failed episodes."""

    records: tuple[Record, ...]
    failures: tuple[EpisodeFailure, ...]


def adapt_for_evaluation(scenario: Scenario) -> Scenario:
    """Set the scenario's episode length to `evaluation.num_requests`.

    An evaluation and its systems must use the result.
    """
    workload = replace(scenario.workload, num_requests=scenario.evaluation.num_requests)
    return replace(scenario, workload=workload)


def override_evaluation(
    scenario: Scenario, seeds: Sequence[int], num_requests: int | None
) -> Scenario:
    """The scenario evaluated on other seeds, or with another number of requests."""
    evaluation = replace(
        scenario.evaluation,
        seeds=tuple(seeds) or scenario.evaluation.seeds,
        num_requests=num_requests or scenario.evaluation.num_requests,
    )
    return replace(scenario, evaluation=evaluation)


def schedule(names: Sequence[str], seeds: Sequence[int]) -> list[tuple[str, int]]:
    """Turns in order: (policy, seed).

    All policies run on the first seed, then on the next one. The policy that begins changes from
    round to round.
    """
    turns = []
    for index, seed in enumerate(seeds):
        shift = index * len(names) // len(seeds)
        turns += [(name, seed) for name in [*names[shift:], *names[:shift]]]
    return turns


class EpisodeRunner:
    """A scenario and its system, which is started again after a failed episode.

    The end of the `with` block closes it.
    """

    def __init__(
        self,
        scenario: Scenario,
        make_system: Callable[[], System],
        *,
        run: str = "",
        system_kind: SystemKind = "live",
        sources: RecordSources | None = None,
        fallback: Policy | None = None,
        rules: OwnerRules | None = None,
    ) -> None:
        """`scenario` comes from `adapt_for_evaluation`. Raises what `make_system` raises."""
        self.system_kind = system_kind
        self._num_requests = scenario.num_requests
        self._annotator = Annotator(run, scenario, system_kind, sources or RecordSources())
        self._fallback = fallback
        self._rules = rules
        self._make_system = make_system
        self._system: System | None = make_system()
        self._start_error: Exception | None = None

    def run(
        self, turn: Turn, progress: Progress, *, awake: bool, note: str = ""
    ) -> list[Record] | str:
        """Run the episode of a turn. Returns its records, or the error message if it failed.

        `awake`: whether the processors are being kept busy. It is only noted in the records.
        """
        text = f"{self.system_kind}: {turn.name}, seed {turn.seed}{note}"
        progress(text, 0.0)
        meter = StealMeter()
        try:
            episode = run_on_all_devices(
                self._ensure_system(),
                turn.policy,
                turn.seed,
                num_requests=self._num_requests,
                fallback=self._fallback,
                rules=self._rules,
                count=lambda num_ended: progress(text, num_ended / self._num_requests),
            )
            records = self._annotator.make_records(episode)
        # Systems and policies may raise anything; the other episodes go on.
        except Exception as exc:
            logger.warning(
                "%s, seed %d: episode failed: %s",
                turn.name,
                turn.seed,
                exc,
                exc_info=not isinstance(exc, DrlctlError),
            )
            self._discard()
            return f"{type(exc).__name__}: {exc}"

        steal = meter.fraction() if self.system_kind == "live" else None
        return [
            replace(record, policy=turn.name, host_steal=steal, kept_awake=awake)
            for record in records
        ]

    def _discard(self) -> None:
        """Close the running system, if there is one. An error in closing it is logged."""
        system = self._system
        self._system = None
        try:
            if system is not None:
                system.close()
        except Exception:
            logger.warning("a failed system could not be closed", exc_info=True)

    def _ensure_system(self) -> System:
        """The running system, or a new one after `_discard`.

        If a start fails, all later calls raise the same error.
        """
        if self._start_error is not None:
            raise self._start_error
        if self._system is None:
            try:
                self._system = self._make_system()
            except Exception as exc:
                self._start_error = exc
                raise
        return self._system

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._system is not None:
            self._system.close()


class Turn(NamedTuple):
    """One episode of one policy."""

    runner: EpisodeRunner
    name: str
    """The policy's name in the records."""
    policy: EvaluatedPolicy
    seed: int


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
    rules: OwnerRules | None = None,
    writer: RecordWriter | None = None,
    progress: Progress = ignore_progress,
) -> Evaluation:
    """Run the scenario once per policy and seed, as `run_turns` does.

    `scenario` comes from `adapt_for_evaluation`.

    The scenario's evaluation section limits the repeated episodes, and decides whether the
    processors are kept awake.
    Raises what the first call of `make_system` raises, and the writer's OSError.
    """
    runner = EpisodeRunner(
        scenario,
        make_system,
        run=run,
        system_kind=system_kind,
        sources=sources,
        fallback=fallback,
        rules=rules,
    )
    with runner:
        turns = [
            Turn(runner, name, policies[name], seed)
            for name, seed in schedule(list(policies), list(seeds))
        ]
        config = scenario.evaluation
        return run_turns(
            turns,
            max_repeats=config.max_repeats,
            keep_awake=config.keep_awake,
            writer=writer,
            progress=progress,
        )


def run_turns(
    turns: Sequence[Turn],
    *,
    max_repeats: int = 0,
    keep_awake: bool | None = False,
    writer: RecordWriter | None = None,
    progress: Progress = ignore_progress,
) -> Evaluation:
    """Run episodes one after another, and write the records of each at its end.

    The episodes may be on one runner or on several.

    `keep_awake`: keep the processors busy during live episodes, as for `keep_host_awake`.

    At most `max_repeats` live episodes with steal time are repeated at the end, those with the most
    of it first. The attempt with less steal time counts, whatever its results. The records of such
    an episode are written after its second attempt.

    After a failed episode, the runner's system is closed and the next episode starts a new one,
    because its state is unknown. If no system can be started, all other episodes of that runner
    fail too. Raises the writer's OSError.
    """
    records: list[Record] = []
    failures: list[EpisodeFailure] = []
    disturbed: list[tuple[Turn, list[Record]]] = []

    def keep(found: list[Record]) -> None:
        records.extend(found)
        if writer is not None:
            writer.write(found)

    with keep_host_awake(
        wanted=keep_awake if any(turn.runner.system_kind == "live" for turn in turns) else False
    ) as awake:
        try:
            for turn, part in divide_progress(progress, turns):
                first = turn.runner.run(turn, part, awake=awake)
                if isinstance(first, str):
                    failures.append(EpisodeFailure(policy=turn.name, seed=turn.seed, error=first))
                elif max_repeats and is_disturbed(_get_steal(first)):
                    disturbed.append((turn, first))
                else:
                    keep(first)
            disturbed.sort(key=lambda pair: _get_steal(pair[1]))
            for _ in range(min(max_repeats, len(disturbed))):
                # The episode stays in the list during its repeat, so that `finally` keeps its first
                # attempt after an interrupt.
                turn, first = disturbed[-1]
                again = turn.runner.run(
                    turn,
                    scale_progress(progress, 1.0, 1.0),
                    awake=awake,
                    note=", repeated because of steal time",
                )
                disturbed.pop()
                keep(first if isinstance(again, str) else _choose_less_disturbed(first, again))
        finally:
            for _, first in disturbed:
                keep(first)
    return Evaluation(records=tuple(records), failures=tuple(failures))


def _get_steal(records: Sequence[Record]) -> float:
    return records[0].host_steal or 0.0


def _choose_less_disturbed(first: list[Record], again: list[Record]) -> list[Record]:
    return [replace(record, attempts=2) for record in min(first, again, key=_get_steal)]
