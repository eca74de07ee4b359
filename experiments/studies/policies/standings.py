"""Interim standings of an evaluation, after each round in which every policy has run one episode."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec
import numpy as np

from drlctl.experiments.results.metrics import COST, PERCENT
from drlctl.experiments.results.records import Record, by_policy

NUM_LEADERS = 3
"""Policies named in the line of a later round, besides the learned one."""


class Standing(msgspec.Struct, frozen=True, kw_only=True):
    """One policy over the rounds so far."""

    policy: str
    cost_mean: float
    """Per request."""
    miss_fraction: float
    """Share of the requests without an answer by the deadline."""


def standings(records: Sequence[Record]) -> tuple[Standing, ...]:
    """The policies, cheapest first.  A policy that lost an episode is left out, because its mean is over other requests."""
    groups = by_policy(records)
    most = max((len(group) for group in groups.values()), default=0)
    found = (
        Standing(
            policy=name,
            cost_mean=float(np.mean([record.cost for record in group])),
            miss_fraction=float(np.mean([record.missed for record in group])),
        )
        for name, group in groups.items()
        if len(group) == most
    )
    return tuple(sorted(found, key=lambda standing: standing.cost_mean))


class RoundPrinter:
    """Prints a table after the first round and one line after each later one.

    Call it after each episode with the episode's records, or with none if the episode failed.
    """

    def __init__(self, num_policies: int, num_rounds: int, learned: str | None, show: Callable[[str], None]) -> None:
        """`show` prints one line."""
        self._num_policies, self._num_rounds, self._learned, self._show = num_policies, num_rounds, learned, show
        self._num_episodes = 0
        self._records: list[Record] = []

    def __call__(self, records: Sequence[Record]) -> None:
        """Add an episode; print if it ends a round."""
        self._records += records
        self._num_episodes += 1
        number, rest = divmod(self._num_episodes, self._num_policies)
        if rest or not self._records:
            return
        title = f"round {number} of {self._num_rounds}"
        for line in first_lines(title, self._records) if number == 1 else [later_line(title, self._records, self._learned)]:
            self._show(line)


def first_lines(title: str, records: Sequence[Record]) -> list[str]:
    """A table of the policies with their mean cost per request and their share of missed deadlines."""
    rows = standings(records)
    width = max(len(title), *(len(row.policy) for row in rows))
    lines = [f"{row.policy:<{width}}  {COST.write(row.cost_mean):>6}  {PERCENT.write(row.miss_fraction):>16}" for row in rows]
    return [f"{title:<{width}}  {'cost':>6}  {'missed deadlines':>16}", *lines]


def later_line(title: str, records: Sequence[Record], learned: str | None) -> str:
    """The mean costs of the cheapest policies and of the learned one, over all rounds so far."""
    rows = standings(records)
    shown = [row for place, row in enumerate(rows) if place < NUM_LEADERS or row.policy == learned]
    return f"{title}: cost " + ", ".join(f"{row.policy} {COST.write(row.cost_mean)}" for row in shown)
