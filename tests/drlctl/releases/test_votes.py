"""Tests of the statistics of a canary, and of its votes, with simulated devices."""

from __future__ import annotations

import math
import random
import statistics
from dataclasses import dataclass

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import stats

from drlctl.releases.canary import GATHER_S, Canary, CanaryState, find_majority, is_candidates
from drlctl.releases.votes import NUM_PAIRS, T_999, Totals, TurnPair, Vote, compute_vote
from tests.support.site.fleet import MISS_COST, Device, HonestDevice, idle, run_canary


@pytest.mark.parametrize(
    ("costs", "is_for"),
    [
        ([0.9] * 11, None),
        ([0.9] * 12, True),
        ([1.01, 1.03] * 6, True),  # 2 % more, with a standard error of 0.3 %
        ([0.82, 1.22] * 6, None),  # with one of 6 %, it may be 20 % more
        ([0.82, 1.22] * 12, True),
        ([0.7, 1.7] * 6, None),  # 20 % more, which may be chance
        ([0.7, 1.7] * 36, False),
        ([1.15, 1.25] * 6, False),
        ([2.0, 1.0, 2.0], None),
        ([2.0] * 3, False),
    ],
)
def test_the_vote_of_a_device(costs: list[float], *, is_for: bool | None) -> None:
    vote = compute_vote([TurnPair(Totals(1, 0, 1.0), Totals(1, 0, cost)) for cost in costs])
    assert (vote and vote.is_for) == is_for


@pytest.mark.slow
@pytest.mark.parametrize(("spread", "num_seeds"), [(0.3, 60), (0.8, 20)])
def test_a_policy_that_is_a_fifth_dearer_is_always_withdrawn(spread: float, num_seeds: int) -> None:
    assert {
        run_canary([HonestDevice(factor=1.2, spread=spread)], seed)[0].result
        for seed in range(num_seeds)
    } == {"rolled_back"}


@pytest.mark.parametrize(("factor", "result"), [(1.0, "accepted"), (1.2, "rolled_back")])
def test_the_gain_of_a_costly_model_does_not_hide_the_loss_of_a_cheap_one(
    factor: float, result: str
) -> None:
    models = [
        HonestDevice(factor=0.5, model="costly"),
        HonestDevice(5.0, factor, model="cheap", usual_cost=0.01),
    ]
    assert (
        run_canary([lambda *arguments: [model(*arguments) for model in models]])[0].result == result
    )


@pytest.mark.parametrize(("factor", "result"), [(1.0, "accepted"), (1.5, "rolled_back")])
def test_a_canary_with_one_request_a_second_ends_in_minutes(factor: float, result: str) -> None:
    for seed in range(5):
        verdict, at_s = run_canary([HonestDevice(1.0, factor, spread=0.6)], seed)
        assert verdict.result == result
        assert at_s < 420


def test_the_quantiles() -> None:
    assert stats.t.ppf(0.999, NUM_PAIRS - 1) == pytest.approx(T_999, abs=1e-3)


def test_the_candidate_has_one_turn_of_each_round_and_on_average_the_middle_one() -> None:
    turns = [turn for turn in range(24 * 4) if is_candidates(turn)]
    assert [turn // 4 for turn in turns] == list(range(24))
    assert statistics.fmean(turns) == statistics.fmean(range(24 * 4))
    assert turns[0] == 4 - 1


@pytest.mark.parametrize(
    ("votes", "result"),
    [
        ("+", True),
        ("+?", None),
        ("+-", None),
        ("+!", False),
        ("!?", False),
        ("++!", True),
        ("++!?", None),
        ("++--", None),
        ("++!!", False),
    ],
)
def test_a_candidate_needs_more_than_half_of_the_votes(votes: str, *, result: bool | None) -> None:
    kinds = {
        "+": Vote(is_for=True, reason="", is_final=False),
        "-": Vote(is_for=False, reason="", is_final=False),
        "!": Vote(is_for=False, reason=""),
        "?": None,
    }
    majority = find_majority([kinds[each] for each in votes])
    assert (majority and majority.is_for) == result


@pytest.mark.slow
def test_a_release_that_is_as_good_is_rarely_withdrawn_and_has_a_quarter_of_the_requests() -> None:
    """One request in a hundred misses its deadline, and costs as much as 13 others."""
    devices = [HonestDevice(failing=(0.01, 0.01)) for _ in range(50)]
    results = [run_canary([device], seed)[0].result for seed, device in enumerate(devices)]
    assert results.count("rolled_back") <= 1
    assert statistics.fmean(
        device.num_tried / device.num_requests for device in devices
    ) == pytest.approx(0.25, abs=0.01)


@pytest.mark.parametrize(
    ("factor", "failing", "reason"),
    [(10.0, 0.0, "3 times as much"), (1.0, 1.0, "its requests fail")],
)
def test_a_grossly_bad_candidate_gets_few_requests(
    factor: float, failing: float, reason: str
) -> None:
    for seed in range(10):
        device = HonestDevice(factor=factor, failing=(0.0, failing))
        verdict, _ = run_canary([device], seed)
        assert verdict.result == "rolled_back"
        assert reason in verdict.reason
        assert device.num_tried <= 25


def test_a_cheaper_release_is_withdrawn_if_more_requests_fail() -> None:
    verdict, _ = run_canary([HonestDevice(factor=0.2, failing=(0.0, 0.05))])
    assert verdict.result == "rolled_back"
    assert "of its requests fail, against 0.0%" in verdict.reason


@pytest.mark.slow
@pytest.mark.parametrize("length_s", [1.0, 10.0])
def test_an_outage_is_not_blamed_on_a_release(length_s: float) -> None:
    for begin_s in range(2, 12):
        assert (
            run_canary([HonestDevice(outage_s=(begin_s, begin_s + length_s))])[0].result
            == "accepted"
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    "rates_per_s", [(0.1,), (20, 20), (20, 0.1), (20, 0), (20, 1, 0.1, 0.1), (20, 0, 0, 0)], ids=str
)
@pytest.mark.parametrize(("factor", "result"), [(0.6, "accepted"), (2.0, "rolled_back")])
def test_unequal_and_idle_devices_reach_a_verdict(
    rates_per_s: tuple[float, ...], factor: float, result: str
) -> None:
    verdict, at_s = run_canary(
        [HonestDevice(rate_per_s, factor) if rate_per_s else idle for rate_per_s in rates_per_s]
    )
    assert verdict.result == result
    assert at_s < 900


def test_a_harmed_device_leaves_the_canary_while_the_others_go_on() -> None:
    harmed = HonestDevice(factor=10.0)
    verdict, _ = run_canary([harmed, HonestDevice(), HonestDevice()])
    assert verdict.result == "accepted"
    assert "2 of 3 devices" in verdict.reason
    assert harmed.num_tried <= 25


@pytest.mark.parametrize(
    "has_turns", [False, True], ids=["no device takes part", "the fallback decides"]
)
def test_a_candidate_that_decides_nothing_fails(*, has_turns: bool) -> None:
    def device(canary: Canary, name: str, *_: object) -> None:
        for _ in range(5):
            canary.add(
                name,
                "model",
                canary.turn.number if has_turns else 10**6,
                1.0,
                has_failed=False,
                is_decided=False,
            )

    assert run_canary([device])[0].reason.startswith(
        "its policy fails" if has_turns else "it could decide too few"
    )


@pytest.mark.parametrize("factor", [0.8, 1.3, 10.0])
def test_restarts_change_nothing(factor: float) -> None:
    verdicts = [
        run_canary([HonestDevice(factor=factor)], restart_every=every)[0] for every in (0, 25)
    ]
    assert verdicts[0].result == verdicts[1].result


# ---------------------------------------------------------------- liars


@dataclass
class Liar:
    """Reports what it likes, until it falls silent."""

    num_requests: int
    """In each report."""
    costs: tuple[float, float]
    """Of the present policy and of the candidate."""
    failing: tuple[bool, bool] = (False, False)
    turn_offset: int = 0
    silent_from_s: float = math.inf

    def __call__(self, canary: Canary, name: str, now_s: float, _: random.Random) -> None:
        for _ in range(self.num_requests if now_s < self.silent_from_s else 0):
            turn = canary.turn
            side = turn is not None and turn.is_candidates
            number = turn and max(0, turn.number + self.turn_offset)
            canary.add(
                name,
                "model",
                number,
                self.costs[side],
                has_failed=self.failing[side],
                is_decided=True,
            )


COSTS = st.sampled_from([0.0, 0.3, 4.0, 1e300, math.inf, math.nan]) | st.floats()
LIARS = st.builds(
    Liar,
    num_requests=st.sampled_from([0, 1, 40]),
    costs=st.tuples(COSTS, COSTS),
    failing=st.tuples(st.booleans(), st.booleans()),
    turn_offset=st.sampled_from([0, 0, -1, 1, 10**6]),
    silent_from_s=st.just(math.inf) | st.floats(0, 100),
)


@pytest.mark.long
@settings(max_examples=40)
@given(LIARS, st.sampled_from([0.8, 1.3, 10.0]), st.integers(0, 1000))
def test_one_liar_among_four_changes_no_verdict(liar: Liar, factor: float, seed: int) -> None:
    """The state is saved and read on the way, whatever numbers the liar has put into it."""
    honest: list[Device] = [HonestDevice(rate_per_s, factor) for rate_per_s in (20, 10, 5)]
    verdict, _ = run_canary([liar, *honest], seed, restart_every=100)
    assert verdict.result == ("accepted" if factor < 1 else "rolled_back")


@pytest.mark.parametrize("costs", [(4.0, 0.0), (0.1, 4.0)])
def test_a_flood_of_reports_ends_no_turn_and_no_canary(costs: tuple[float, float]) -> None:
    canary = Canary(MISS_COST)
    before = canary.turn
    for step in range(520):
        Liar(32, costs)(canary, "liar", 0.0, random.Random())
        canary.advance(["liar", "a", "b", "c"], step / 520 * 1.5 * GATHER_S)
    assert (canary.turn, canary.verdict) == (before, None)


def test_the_first_device_to_connect_does_not_judge_alone() -> None:
    canary = Canary(MISS_COST)
    for step in range(520):
        Liar(32, (4.0, 0.0))(canary, "liar", 0.0, random.Random())
        canary.advance(["liar"], step / 520)

    canary.advance(["liar", "a", "b", "c"], GATHER_S)
    restarted = Canary(
        MISS_COST, msgspec.msgpack.decode(msgspec.msgpack.encode(canary.state), type=CanaryState)
    )
    for at_s in (0.0, 60.0):
        restarted.advance(["liar"], at_s)
    assert (canary.verdict, restarted.verdict) == (None, None)
