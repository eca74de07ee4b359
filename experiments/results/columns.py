"""The results of one arm of a comparison: columns by training seed, episode and request.

They may be live or simulated.

An arm is a policy, or one setting of a study. A comparison is a mapping from the names of its arms
to their `Results`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.envs.objective import sum_used_memory_bytes
from drlctl.envs.observation_batch import FloatArray
from drlctl.experiments.results.records import Record, group_by_policy
from drlctl.runtime.messages import Decision

_TERM_PREFIX = "cost."


def _compute_sim_error_percent(record: Record) -> float | None:
    """The error of the simulated latency for the same decision, in percent of the live latency.

    The result is None unless both were answered.
    """
    if record.simulated_latency_s is None or record.failed or record.latency_s <= 0:
        return None
    return 100 * (record.simulated_latency_s / record.latency_s - 1)


def name_term_column(term: str) -> str:
    """The name of the column with one term of the cost."""
    return _TERM_PREFIX + term


def _make_term_getter(term: str) -> Callable[[Record], float | None]:
    return lambda record: record.cost_terms.get(term)


COLUMNS: dict[str, Callable[[Record], float | None]] = {
    "cost": lambda record: record.cost,
    "device": lambda record: record.device,
    "arrival_s": lambda record: record.arrival_s,
    "latency_s": lambda record: (
        max(record.latency_s, record.deadline_s) if record.failed else record.latency_s
    ),
    "miss": lambda record: record.missed,
    "failed": lambda record: record.failed,
    "right": lambda record: False if record.failed else record.correct,
    "energy_joules": lambda record: record.energy_joules,
    "uplink_bytes": lambda record: record.link_bytes[0],
    "wan_bytes": lambda record: record.link_bytes[1],
    "downlink_bytes": lambda record: record.down_bytes[0],
    "memory_bytes": lambda record: sum_used_memory_bytes(record.memory_bytes, record.breakdown),
    "leakage": lambda record: record.leakage,
    "reused": lambda record: record.reused != "no",
    "fallback": lambda record: record.decided_by == "fallback",
    "replaced": lambda record: record.is_replaced,
    "decision_s": lambda record: record.decision_s,
    "thinking_s": lambda record: record.thinking_s,
    "simulator_error_percent": _compute_sim_error_percent,
}
"""Column -> its value for a record; None if that is not known.

A request without a prediction is not `right`, and its `latency_s` is at least its deadline, so that
an early refusal is not fast.
"""


class ChosenAction(msgspec.Struct, frozen=True, array_like=True):
    """A decision, and the tiers that compute it, like `device+edge`."""

    decision: Decision
    placement: str


class Results(msgspec.Struct, frozen=True, kw_only=True):
    """The requests of one arm."""

    seeds: tuple[int, ...]
    """The seeds of the episodes.

    A request of an episode is the same in all arms: it has the same arrival, input and link rates.
    """
    columns: dict[str, FloatArray]
    """Name -> float64 [training seeds, episodes, requests]; NaN where a value is not known.

    `cost` is known for every request that took part. The other names of `COLUMNS` may be missing,
    and a study may add its own. Each term of the cost has a column too (`name_term_column`).
    """
    first_actions: dict[int, ChosenAction] = {}
    """Request id -> its action, in the first episode of the first training seed."""

    @property
    def num_trainings(self) -> int:
        """The number of training seeds; 1 unless the arm is a policy trained several times."""
        return len(self.columns["cost"])

    @property
    def terms(self) -> list[str]:
        """The terms of the cost that have a column."""
        names = (name for name in self.columns if name.startswith(_TERM_PREFIX))
        return [name.removeprefix(_TERM_PREFIX) for name in names]

    def get_known(self, name: str) -> FloatArray:
        """The known values of a column, [N].

        Raises KeyError for a name that is neither here, nor in `COLUMNS`, nor of a term.
        """
        if name not in self.columns and (name in COLUMNS or name.startswith(_TERM_PREFIX)):
            return np.empty(0)
        return _drop_unknown(self.columns[name])

    def mean(self, name: str) -> float | None:
        """The mean of the known values of a column; None if there are none."""
        values = self.get_known(name)
        if len(values):
            return float(values.mean())
        return None

    def split_by_episode(self, name: str) -> list[FloatArray]:
        """For each seed, the known values of its requests in order, averaged over trainings."""
        return [_drop_unknown(episode) for episode in self.columns[name].mean(axis=0)]

    def average_by_training(self, name: str) -> FloatArray:
        """The mean of a column for each training seed."""
        return np.array([_drop_unknown(training).mean() for training in self.columns[name]])

    def where(self, keep: np.ndarray) -> Results:
        """Only the requests for which `keep`, bool [episodes, requests], is true."""
        return Results(
            seeds=self.seeds,
            columns={name: np.where(keep, values, np.nan) for name, values in self.columns.items()},
        )


def tabulate_records(records: Sequence[Record]) -> Results:
    """All `COLUMNS` and terms of the records of one arm, at least one.

    The episodes are in the order of their seeds.
    """
    seeds = sorted({record.seed for record in records})
    episodes = np.searchsorted(seeds, [record.seed for record in records])
    requests = np.array([record.request_id for record in records])
    columns: dict[str, FloatArray] = {}
    terms = dict.fromkeys(term for record in records for term in record.cost_terms)
    of_terms = {name_term_column(term): _make_term_getter(term) for term in terms}
    for name, value in (COLUMNS | of_terms).items():
        columns[name] = np.full((1, len(seeds), requests.max() + 1), np.nan)
        columns[name][0, episodes, requests] = np.array(
            [value(record) for record in records], dtype=np.float64
        )

    actions = {
        one.request_id: ChosenAction(one.decision, one.placement)
        for one in records
        if one.seed == seeds[0] and one.decision
    }
    return Results(seeds=tuple(seeds), columns=columns, first_actions=actions)


def tabulate_arms(records: Iterable[Record]) -> dict[str, Results]:
    """The results of each policy in the records, in the order of their first appearance."""
    return {name: tabulate_records(group) for name, group in group_by_policy(records).items()}


def join_episodes(parts: Sequence[Results]) -> Results:
    """The results of one arm on several groups of episodes, in their order."""
    return replace(
        parts[0],
        seeds=tuple(seed for part in parts for seed in part.seeds),
        columns=_concatenate(parts, axis=1),
    )


def join_trainings(parts: Sequence[Results]) -> Results:
    """The results of several trainings of one policy on the same episodes."""
    return replace(parts[0], columns=_concatenate(parts, axis=0))


def pair_arms(left: Results, right: Results, column: str = "cost") -> tuple[Results, Results]:
    """Restrict both arms to the requests for which both have a value in `column`.

    There may be no such requests.
    """
    seeds = tuple(sorted({*left.seeds} & {*right.seeds}))
    num_requests = min(arm.columns["cost"].shape[2] for arm in (left, right))
    left = _select(left, seeds, num_requests)
    right = _select(right, seeds, num_requests)
    both = ~np.isnan(left.columns[column][0] + right.columns[column][0])
    return left.where(both), right.where(both)


def _select(results: Results, seeds: tuple[int, ...], num_requests: int) -> Results:
    place = {seed: index for index, seed in enumerate(results.seeds)}
    episodes = [place[seed] for seed in seeds]
    return Results(
        seeds=seeds,
        columns={
            name: values[:, episodes, :num_requests] for name, values in results.columns.items()
        },
    )


def _concatenate(parts: Sequence[Results], axis: int) -> dict[str, FloatArray]:
    return {
        name: np.concatenate([part.columns[name] for part in parts], axis=axis)
        for name in parts[0].columns
    }


def _drop_unknown(values: FloatArray) -> FloatArray:
    return values[~np.isnan(values)]
