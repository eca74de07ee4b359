"""Tests of fair queueing among the members of a site."""

from __future__ import annotations

import math
from typing import Any

import pytest

from drlctl.runtime.core.queue.member_queue import MemberQueue
from drlctl.runtime.inference.tenancy import TenancyConfig
from tests.support.core.parts import make_capacity, make_waiting


def fill(queue: MemberQueue, members: str, **fields: Any) -> MemberQueue:
    """Add a job for each letter."""
    for order, member in enumerate(members, start=max(queue.jobs, default=0) + 1):
        queue.push(make_waiting(order, member=member, **fields), is_node_idle=False)
    return queue


def serve(queue: MemberQueue, number: int) -> str:
    """The members of the next jobs."""
    members = ""
    for _ in range(number):
        item = queue.choose_next(0.0)
        queue.serve([item], item.expected_s)
        members += item.member
    return members


def test_members_take_turns_and_each_is_told_its_own_wait() -> None:
    queue = fill(MemberQueue(TenancyConfig(credit_s=0.0)), "aaaaabb")
    assert [item.member for item in queue.list_in_order()] == list("ababaaa")
    assert serve(queue, 1) == "a"
    assert [queue.estimate_ahead_s(member, None, math.inf) for member in "abc"] == [6, 4, 1]
    assert serve(queue, 6) == "babaaa"


@pytest.mark.parametrize("is_new", [False, True])
def test_a_member_that_was_idle_catches_up_by_its_credit(*, is_new: bool) -> None:
    queue = fill(MemberQueue(TenancyConfig(credit_s=2.0)), "a" * 20 + ("" if is_new else "b"))
    serve(queue, 9)
    assert fill(queue, "bbbbb").has_credit("b")
    assert (serve(queue, 1), queue.has_credit("b"), serve(queue, 4)) == ("b", False, "bbab")


def test_an_idle_node_holds_nobody_back_for_earlier_use() -> None:
    queue = fill(MemberQueue(TenancyConfig(credit_s=0.0)), "a", work_s=50.0)
    serve(queue, 1)
    queue.push(make_waiting(1, member="a"), is_node_idle=True)
    assert serve(fill(queue, "bb"), 3) == "abb"


def test_the_members_of_a_batch_share_its_time() -> None:
    queue = fill(MemberQueue(TenancyConfig(credit_s=0.0)), "ababccc")
    queue.serve([queue.jobs[1], queue.jobs[2]], 1.5)
    assert serve(queue, 4) == "cabc"


@pytest.mark.parametrize(
    ("due_at_s", "at_s", "first"),
    [(10.1, 10.035, "b"), (10.1, 10.045, "a"), (20.0, 10.075, "b"), (20.0, 10.085, "a")],
)
def test_a_job_lets_an_urgent_one_pass_for_most_of_its_slack_but_not_for_long(
    due_at_s: float, at_s: float, first: str
) -> None:
    """The job of a takes 20 ms, and that of b would delay it by as much."""
    queue, shared = MemberQueue(TenancyConfig()), {"capacity": make_capacity(2), "offered_at_s": 10}
    fill(queue, "a", work_s=0.01, due_at_s=due_at_s, **shared)
    fill(queue, "b", work_s=0.04, due_at_s=10.09, **shared)
    assert queue.choose_next(at_s).member == first


@pytest.mark.parametrize(
    ("num_served", "urgent", "first"), [(9, "aa", "b"), (9, "a", "a"), (1, "aa", "a")]
)
def test_a_light_user_does_not_yield_to_a_member_that_is_late_by_its_own_load(
    num_served: int, urgent: str, first: str
) -> None:
    queue = fill(MemberQueue(TenancyConfig()), "a" * num_served)
    serve(queue, num_served)
    if num_served == 1:
        serve(fill(queue, "b", work_s=0.5), 1)
    assert serve(fill(fill(queue, "b"), urgent, work_s=0.01, due_at_s=0.1), 1) == first


def test_three_shed_jobs_are_an_overload_which_ends_after_seven_served_ones() -> None:
    queue = fill(MemberQueue(TenancyConfig()), "a" * 7)
    for is_overloaded in (False, False, True):
        queue.note_shed("a")
        assert queue.is_overloaded("a") == is_overloaded
    for number, is_overloaded in ((6, True), (1, False)):
        serve(queue, number)
        assert queue.is_overloaded("a") == is_overloaded


def test_members_without_jobs_are_forgotten_when_there_are_too_many() -> None:
    queue = fill(MemberQueue(TenancyConfig()), "a")
    for member in [*"aaabbb", *map(str, range(4094))]:
        queue.note_shed(member)
    assert queue.is_overloaded("b")
    assert [queue.is_overloaded(member) for member in "cab"] == [False, True, False]
