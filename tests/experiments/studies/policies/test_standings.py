"""Interim standings: a table after the first round, a line after each later one."""

from __future__ import annotations

from pathlib import Path

from drlctl.experiments.results.records import Record
from drlctl.experiments.running.evaluate import EpisodeProgress
from drlctl.experiments.studies.policies.comparison import compare
from drlctl.experiments.studies.policies.standings import RoundPrinter, standings
from tests.experiments.results.test_records import make_record
from tests.experiments.studies.policies.test_comparison import SCENARIO, make_matchup, make_run
from tests.experiments.worlds import Breaking, toy_policies


def episode(policy: str, seed: int, cost: float, missed: int = 0) -> list[Record]:
    """Four requests, the first ones without an answer in time."""
    return [
        make_record(policy=policy, seed=seed, request_id=index, cost=cost, status="deadline" if index < missed else "ok")
        for index in range(4)
    ]


def test_policies_are_ordered_by_cost() -> None:
    """Means over all rounds so far."""
    records = [*episode("greedy", 1, 0.5), *episode("learned", 1, 0.3, missed=1), *episode("greedy", 2, 0.7), *episode("learned", 2, 0.1)]
    rows = [(row.policy, round(row.cost_mean, 6), row.miss_fraction) for row in standings(records)]
    assert rows == [("learned", 0.2, 0.125), ("greedy", 0.6, 0.0)]


def test_a_policy_that_lost_an_episode_is_left_out() -> None:
    """Its mean would be over other requests than the others'."""
    records = [*episode("greedy", 1, 0.5), *episode("learned", 1, 0.3), *episode("greedy", 2, 0.7)]
    assert [row.policy for row in standings(records)] == ["greedy"]


def test_later_rounds_name_the_cheapest_and_the_learned() -> None:
    """One line, as short with twenty policies."""
    lines: list[str] = []
    printer = RoundPrinter(5, 2, "learned", lines.append)
    for seed in (1, 2):
        for cost, policy in enumerate(("a", "b", "c", "d", "learned"), 1):
            printer(episode(policy, seed, float(cost), missed=2))
    assert lines[0].split() == ["round", "1", "of", "2", "cost", "missed", "deadlines"]
    assert lines[1].split() == ["a", "1.000", "50.0%"]
    assert len(lines) == 7
    assert lines[6] == "round 2 of 2: cost a 1.000, b 2.000, c 3.000, learned 5.000"


def test_the_first_standing_comes_after_one_seed_of_every_policy(tmp_path: Path) -> None:
    """Before any policy runs on its second seed."""
    seeds: set[int] = set()
    lines: list[tuple[str, set[int]]] = []

    def watch(progress: EpisodeProgress) -> None:
        if progress.system == "live":
            seeds.add(progress.seed)

    printer = RoundPrinter(5, 3, "learned", lambda line: lines.append((line, set(seeds))))
    compare(make_matchup(), make_run(tmp_path), watch, printer)
    assert [line.split(":")[0] for line, _ in lines[6:]] == ["round 2 of 3", "round 3 of 3"]
    assert {line.split()[0] for line, _ in lines[1:6]} == set(toy_policies())
    assert [len(records) for _, records in lines] == [1] * 6 + [2, 3]


def test_a_round_ends_although_its_episodes_failed(tmp_path: Path) -> None:
    """The second seed fails for everybody; the third round is still the third."""
    lines: list[str] = []
    matchup = make_matchup(make_system=lambda: Breaking(SCENARIO, lambda seed: seed == 2), policies=toy_policies())
    compare(matchup, make_run(tmp_path), None, RoundPrinter(5, 3, "learned", lines.append))
    assert [line.split(":")[0] for line in lines[6:]] == ["round 2 of 3", "round 3 of 3"]
