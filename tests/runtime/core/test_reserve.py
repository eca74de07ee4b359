"""Tests of the rules of the safety net, with figures that were worked out by hand."""

from __future__ import annotations

import pytest

from drlctl.runtime.core import reserve
from drlctl.runtime.core.reserve import NO_CLAIM, Claim, NetState, Rung

RUNGS = [Rung(0.5, 0.95), Rung(0.3, 0.55), Rung(0.1, 0.5)]


def make_claim(arrived_at_s: float, fastest_s: float = 0.1) -> Claim:
    """With a deadline of 1 s, it must finish after 0.96 s."""
    claim = Claim()
    reserve.open_claim(claim, fastest_s, arrived_at_s + 1.0, 1.0)
    return claim


def admit_all(state: NetState, times_s: list[float], goal: float = 0.0) -> list[bool]:
    return [reserve.admit_claim(state, make_claim(at_s), 1, goal, at_s) for at_s in times_s]


def test_the_reserve_begins_in_time_for_all_claims() -> None:
    claims = [make_claim(0.0), make_claim(0.01), make_claim(0.5)]
    assert reserve.find_last_start_s(claims, NO_CLAIM, 1) == pytest.approx(0.97 - 2 * 0.11)
    assert reserve.find_last_start_s(claims, NO_CLAIM, 2) == pytest.approx(0.97 - 1.5 * 0.11)
    assert reserve.find_last_start_s(claims, 1, 1) == pytest.approx(0.96 - 0.11)


def test_a_wanted_backup_overtakes_only_if_the_reserve_remains() -> None:
    claims = [make_claim(0.0), make_claim(0.5)]
    assert reserve.pick_claim(claims, 1, 0, 0.6) == NO_CLAIM
    claims[1].is_wanted = True
    assert [reserve.pick_claim(claims, 1, 0, at_s) for at_s in (0.6, 0.8)] == [1, 0]
    assert [reserve.pick_claim(claims, 1, 1, at_s) for at_s in (0.8, 0.86)] == [NO_CLAIM, 0]


@pytest.mark.parametrize(
    ("wait_s", "expected"),
    [
        pytest.param(0.3, False, id="it leaves the reserve"),
        pytest.param(0.5, True, id="it takes the reserve"),
    ],
)
def test_a_job_gives_way_to_a_burst(wait_s: float, *, expected: bool) -> None:
    burst = [make_claim(0.1) for _ in range(5)]  # they must start after 0.51 s
    job = make_claim(0.0)
    job.done_at_s = 0.1 + wait_s
    assert reserve.should_preempt(burst, job, 1, wait_s, 0.1) == expected


@pytest.mark.parametrize(
    ("chance", "overdue_at_s", "expected"),
    [(0.9, 0.5, True), (0.3, 0.5, False), (0.9, 0.05, False)],
)
def test_the_backup_of_a_likely_offload_gives_way_to_any_new_request(
    chance: float, overdue_at_s: float, *, expected: bool
) -> None:
    job = make_claim(0.0)
    job.chance, job.overdue_at_s, job.done_at_s = chance, overdue_at_s, 0.4
    assert reserve.should_preempt([make_claim(0.1)], job, 1, 0.3, 0.1) == expected


def test_a_job_goes_on_if_its_fastest_rung_would_end_no_sooner() -> None:
    job = make_claim(0.0)
    job.done_at_s = 0.2
    assert not reserve.should_preempt([make_claim(0.1) for _ in range(9)], job, 1, 0.1, 0.1)


@pytest.mark.parametrize(
    ("chances", "free_at_s", "expected"),
    [
        pytest.param((0.5, 0.9, 0.0), 0.66, NO_CLAIM, id="only the margins are used up"),
        pytest.param((0.5, 0.9, 0.0), 0.7, 1, id="the likeliest"),
        pytest.param((0.5, 0.0, 0.9), 0.8, 0, id="a later one would not help"),
        pytest.param((0.0, 0.0, 0.0), 0.8, NO_CLAIM, id="none has an offload"),
    ],
)
def test_an_overbooked_reserve_gives_up_a_claim(
    chances: tuple[float, ...], free_at_s: float, expected: int
) -> None:
    claims = [make_claim(0.0) for _ in chances]
    for claim, chance in zip(claims, chances, strict=True):
        claim.chance, claim.overdue_at_s = chance, 0.9
    assert reserve.find_overbooked(claims, 1, free_at_s) == expected


def test_a_device_insures_only_what_its_fastest_rung_keeps_up_with() -> None:
    assert all(admit_all(NetState(), [0.11 * index for index in range(500)]))
    assert not any(admit_all(NetState(), [0.05 * index for index in range(100)])[10:])
    assert not reserve.admit_claim(NetState(), make_claim(0.0, fastest_s=0.9), 1, 0.0, 0.0)


def test_several_cameras_in_step_are_no_overload() -> None:
    times_s = [float(second) for second in range(50) for _ in range(6)]
    assert all(admit_all(NetState(), times_s)[12:])


@pytest.mark.parametrize(("goal", "expected"), [(0.0, 0), (0.99, 2), (0.9, 25)])
def test_the_goal_says_how_many_requests_go_uninsured(goal: float, expected: int) -> None:
    state = NetState()
    num_waived = 0
    for at_s in range(255):
        claim = make_claim(at_s)
        reserve.admit_claim(state, claim, 1, goal, at_s)
        reserve.note_trouble(state, at_s)
        reserve.watch_offload(claim, at_s + 0.2, 1.0, at_s)
        num_waived += reserve.take_waiver(state, claim, at_s)
    assert num_waived == expected


@pytest.mark.parametrize(
    ("gap_s", "available_s", "chance", "expected"),
    [
        pytest.param(2.0, 0.9, 0.9, 0, id="spare time is free"),
        pytest.param(2.0, 0.4, 0.0, 1, id="the best that fits"),
        pytest.param(0.2, 0.9, 0.0, 0, id="the best is worth its time"),
        pytest.param(0.2, 0.4, 0.0, 2, id="taking turns beats the middle"),
        pytest.param(0.2, 0.9, 0.9, 2, id="a likely offload leaves the time to others"),
    ],
)
def test_the_rung_of_a_backup(
    gap_s: float, available_s: float, chance: float, expected: int
) -> None:
    claim = make_claim(0.0)
    claim.chance, claim.agreement, claim.overdue_at_s = chance, 1.0, 0.5
    state = NetState(arrived_at_s=0.0, gap_s=gap_s)
    assert reserve.choose_insured_rung(state, claim, RUNGS, available_s, 0.0) == expected
