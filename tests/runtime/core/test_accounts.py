"""Tests of the accounts that turn goals into prices."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from unittest import mock

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.core import accounts
from drlctl.runtime.core.device.ledger import Ledger, load_ledger, save_ledger
from drlctl.runtime.messages.goals import DeviceGoals, GoalView, summarise_goals
from drlctl.runtime.messages.telemetry import Price


def open_accounts(**goals: float) -> accounts.Accounts:
    return accounts.set_goals(accounts.Accounts(), DeviceGoals(period_s=1000, **goals))


@given(st.lists(st.tuples(st.floats(0, 700), st.integers(1, 120)), min_size=1, max_size=30))
def test_no_period_exceeds_the_budget_wherever_it_begins(bursts: list[tuple[float, int]]) -> None:
    balance, now_s, spent_at_s = open_accounts(traffic_bytes=100), 0.0, []
    for pause_s, number in bursts:
        now_s += pause_s
        accounts.advance(balance, pause_s)
        for _ in range(number):
            if not accounts.is_used_up(balance.traffic):
                accounts.spend(balance.traffic, 1)
                spent_at_s.append(now_s)

    assert spent_at_s
    assert (
        np.searchsorted(spent_at_s, np.add(spent_at_s, 1000), "right") - np.arange(len(spent_at_s))
    ).max() <= 100


def test_the_price_settles_at_the_worth_of_the_last_affordable_request() -> None:
    """A byte is worth 0 to 1e-5 misses, and the steady pace pays for the best 45 % of requests."""
    balance, prices = open_accounts(traffic_bytes=5000), []
    for worth in np.random.default_rng(0).uniform(0, 1e-5, 8000):
        accounts.advance(balance, 0.1)
        prices.append(accounts.compute_prices(balance)[1])
        accounts.spend(balance.traffic, float(worth > prices[-1]))
    assert np.mean(prices[2000:]) == pytest.approx(0.55e-5, rel=0.05)


def test_a_goal_is_at_risk_then_violated_and_met_again() -> None:
    balance, states = open_accounts(in_time=0.9), []
    for number, is_missed in (
        (1000, False),
        (20, True),
        (50, True),
        (150, True),
        (800, False),
        (1000, False),
    ):
        for _ in range(number):
            accounts.count_request(balance, is_missed)
        (view,) = accounts.view_goals(balance)
        states.append((view.state, round(view.price)))

    assert states == [
        ("met", 0),
        ("met", 88),
        ("at risk", 99),
        ("violated", 99),
        ("violated", 0),
        ("met", 0),
    ]


def test_each_episode_begins_without_a_price() -> None:
    balance = open_accounts(in_time=0.99)
    accounts.count_request(balance, is_missed=True)
    assert (
        accounts.compute_prices(
            accounts.set_goals(balance, DeviceGoals(in_time=0.9, period_s=1000))
        )[0]
        > 0
    )
    accounts.restart(balance)
    assert accounts.compute_prices(balance) == (0, 0, 0)


def test_a_restart_leaves_accounts_like_new_ones() -> None:
    goals = {"in_time": 0.99, "traffic_bytes": 1e6, "energy_joules": 100.0}
    balance = open_accounts(**goals)
    counts = (balance.requests, balance.misses, balance.responses, balance.degraded)
    for window in (*counts, balance.traffic.spent, balance.energy.spent):
        window.slots[0] = window.slots[-1] = 1.0
        window.total = 2.0
    balance.miss_debt = balance.traffic.debt = balance.energy.debt = balance.request_joules = 1.0
    accounts.advance(balance, 0.001)

    accounts.restart(balance)

    assert balance == open_accounts(**goals)


@pytest.mark.parametrize("joules", [1e-3, 50.0])
@pytest.mark.parametrize("num_misses", [0, 30])
def test_at_the_highest_price_a_computed_answer_costs_just_less_than_a_miss(
    joules: float, num_misses: int
) -> None:
    balance = open_accounts(in_time=0.99, energy_joules=joules)
    accounts.charge_energy(balance, joules, is_computed=True)
    for _ in range(num_misses):
        accounts.charge_energy(balance, 0.0, is_computed=False)
        accounts.count_request(balance, is_missed=True)
    per_miss, _, per_joule = accounts.compute_prices(balance)
    assert per_joule * joules == pytest.approx(0.99 * (1 + per_miss))


@pytest.mark.parametrize("clock_s", [0.0, 4e9])
def test_accounts_outlast_restarts_with_any_clock_and_other_limits(
    tmp_path: Path, clock_s: float
) -> None:
    ledger = Ledger()
    ledger.advance(DeviceGoals(traffic_bytes=1e9), 5.0)
    ledger.charge_traffic(9e7)
    ledger.correct_traffic(50_000_000)
    save_ledger(tmp_path / "ledger.json", msgspec.to_builtins(ledger))
    with mock.patch("time.time", return_value=clock_s):
        save_ledger(
            tmp_path / "ledger.json", msgspec.to_builtins(load_ledger(tmp_path / "ledger.json"))
        )

    (tmp_path / "ledger.json").write_text("")
    again = load_ledger(tmp_path / "ledger.json")
    again.advance(DeviceGoals(traffic_bytes=5e8), 0.0)
    again.correct_traffic(1000)
    assert accounts.view_goals(again.balance)[0].value == 50_001_000
    assert accounts.is_used_up(again.balance.traffic)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        '{"balance": {"period_s": 0}}',
        '{"balance": {"misses": {"slots": []}}}',
        '{"balance": {"miss_debt": 1e6}}',
        '{"balance": {"slot_left": 0}}',
        '{"balance": {"energy": {"unknown_share": 1e9}}}',
    ],
)
def test_a_damaged_ledger_begins_anew(tmp_path: Path, text: str) -> None:
    (tmp_path / "ledger.json").write_text(text)
    assert load_ledger(tmp_path / "ledger.json") == Ledger()


def test_a_time_without_a_budget_saves_nothing_up() -> None:
    ledger, budget = Ledger(), DeviceGoals(traffic_bytes=1e9, period_s=100)
    for goals, at_s in ((budget, 0), (DeviceGoals(period_s=100), 200), (budget, 400)):
        ledger.advance(goals, at_s)
    assert accounts.measure_reserve(ledger.balance.traffic) == pytest.approx(0.08)


@pytest.mark.parametrize(
    ("target", "num_requests", "num_missed", "text"),
    [
        (0.99, 7, 6, "SLO violated on pi: 14.29% of requests were on time (target 99%)"),
        (0.93, 100, 7, "SLO met on pi: 93.00% of requests were on time (target 93%)"),
    ],
)
def test_an_slo_is_violated_below_its_target_at_any_price(
    target: float, num_requests: int, num_missed: int, text: str
) -> None:
    balance = open_accounts(in_time=target)
    for number in range(num_requests):
        accounts.count_request(balance, number < num_missed)
    assert accounts.view_goals(balance)[0].describe("pi") == text


def test_the_worst_device_has_the_lowest_attainment_or_the_highest_use() -> None:
    devices = {
        name: (
            GoalView("in_time", "violated", 0.99, value),
            GoalView("traffic_bytes", "met", 2e6, value * 1e6),
        )
        for name, value in (("low", 0.5), ("high", 0.9))
    }
    slo, traffic = summarise_goals(devices)
    assert slo.device == "low"
    assert traffic.describe() == "traffic budget met on high and 1 more: 0.90 of 2.00 MB used"


def test_the_price_of_a_tiny_energy_fits_into_a_message() -> None:
    balance = open_accounts(energy_joules=1e-7)
    accounts.charge_energy(balance, 1e-7, is_computed=True)
    assert msgspec.convert(accounts.compute_prices(balance)[2], Price) > 0
    balance.request_joules = 1e-10
    assert accounts.compute_prices(balance)[2] == 0, "so little is no measured energy"


def test_degraded_responses_leave_the_window_after_a_period() -> None:
    balance = open_accounts()
    accounts.count_response(balance, is_degraded=True)
    accounts.advance(balance, 900)
    assert (balance.degraded.total, balance.responses.total) == (1, 1)

    accounts.advance(balance, 200)
    assert (balance.degraded.total, balance.responses.total) == (0, 0)


def test_every_count_fades_in_the_second_slot_after_its_period() -> None:
    """A slot is 33.3 s long, so the counts fade from 1033 s to 1067 s."""
    balance = open_accounts(in_time=0.9, traffic_bytes=100, energy_joules=100)
    accounts.count_request(balance, is_missed=True)
    accounts.count_response(balance, is_degraded=True)
    accounts.spend(balance.traffic, 1)
    accounts.spend(balance.energy, 1)
    windows = [balance.requests, balance.misses, balance.responses, balance.degraded]
    windows += [balance.traffic.spent, balance.energy.spent]
    for duration_s, total in ((900, 1), (150, 0.5), (25 / 3, 0.25), (25 / 6, 0.125), (50, 0)):
        accounts.advance(balance, duration_s)
        assert [window.total for window in windows] == pytest.approx([total] * 6)


@pytest.mark.parametrize(
    ("in_time", "miss_debt", "spent", "debt"),
    [(None, 0, 30, 21), (None, 0, 100, 31), (0.9, 0, 30, 22.5), (0.9, 10, 30, 8.25)],
    ids=["steady", "at most 4 % is owed", "saving for misses", "using the reserve"],
)
def test_debt_is_paid_off_at_the_pace_of_the_goals(
    in_time: float | None, miss_debt: float, spent: float, debt: float
) -> None:
    balance = open_accounts(in_time=in_time, energy_joules=1000)
    accounts.advance(balance, 1000)
    balance.miss_debt = miss_debt
    accounts.spend(balance.energy, spent)
    accounts.advance(balance, 10)
    assert accounts.measure_debt(balance.energy) == pytest.approx(debt / 40)


def test_the_end_of_a_budget_raises_the_price_and_then_stops_the_spending() -> None:
    balance = open_accounts(traffic_bytes=1000)
    accounts.advance(balance, 1000)
    accounts.spend(balance.traffic, 960)
    accounts.advance(balance, 100)
    assert accounts.compute_prices(balance)[1] == pytest.approx(3.161e-6, rel=1e-3)
    for amount, state, is_stopped in ((18, "at risk", 0), (22, "at risk", 1), (1, "violated", 1)):
        accounts.spend(balance.traffic, amount)
        (view,) = accounts.view_goals(balance)
        assert (view.state, bool(view.note)) == (state, is_stopped)


def test_one_odd_request_hardly_moves_the_mean_energy_and_a_new_period_forgets_it() -> None:
    balance = open_accounts(energy_joules=1000)
    accounts.advance(balance, 1000)
    for joules in (1, 101):
        accounts.charge_energy(balance, joules, is_computed=True)
    assert (balance.request_joules, accounts.view_goals(balance)[0].value) == (2, 102)

    accounts.set_goals(balance, DeviceGoals(energy_joules=1000, period_s=10))
    assert (balance.request_joules, accounts.view_goals(balance)[0].value) == (0, 0)
    assert accounts.measure_reserve(balance.energy) == pytest.approx(0.08)


def test_new_goals_a_new_slo_and_each_percent_of_a_budget_are_saved_soon() -> None:
    ledger, goals = Ledger(), DeviceGoals(traffic_bytes=1000)

    def has_news_after(change: Callable[..., None], *arguments: object) -> bool:
        ledger.has_news = False
        change(*arguments)
        return ledger.has_news

    assert [has_news_after(ledger.advance, goals, at_s) for at_s in (0, 1)] == [True, False]
    assert [has_news_after(ledger.follow_slo, slo_s) for slo_s in (1, 1, 2)] == [False, False, True]
    assert [has_news_after(ledger.correct_traffic, total) for total in (10, 19, 20)] == [1, 0, 1]
