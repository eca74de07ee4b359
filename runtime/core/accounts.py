"""The accounts with which a device turns its goals into prices, by dual ascent.

Each goal has a debt, which grows with every miss, byte or joule, and shrinks at the rate that the
goal allows. The price rises exponentially with the debt, so it settles where the device keeps that
rate. Prices are multiples of the cost of a miss.

A budget holds for a period that begins at any time: spending stops when the last period has used it
up. So that the first period is not spent at once, the time before it counts as spent evenly. A
device that must be on time keeps a reserve for when it misses deadlines.

Source: Neely, Stochastic Network Optimization, 2010, chapter 4 (virtual queues). The compiled
simulator compiles this module.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from drlctl.runtime.messages.goals import GoalName, Goals, GoalState, GoalView
from drlctl.runtime.messages.telemetry import MAX_PRICE

# The tuning constants are judgements, and do not come from measurements.
NUM_SLOTS = 30
"""The number of slots in which a period is counted, such as the days of a month.

A window covers up to two slots more than its period, so with few slots old spending would count
for much too long. Saved ledgers have this many slots too.
"""
USABLE_SHARE = 0.98
"""Spending stops at this share of a budget. The rest is for requests that are still in flight."""
LAST_SHARE = 0.04
"""Over this share of a budget before the stop, the price rises to its maximum.

So the policy saves before the device has to stop. The share fits into the gap between `STEADY_PACE`
and the stop, so steady spending never enters it.
"""
STEADY_PACE = 0.9
"""The rate at which debt is paid off without the goal `in_time`, in budgets per period.

It is a little below `USABLE_SHARE` - `LAST_SHARE`, so that steady spending uses most of the budget
and still stays clear of the stop.
"""
CAREFUL_PACE = 0.75
"""The same rate with the goal `in_time`. It is lower, to save a reserve for times with misses."""
RESERVE_PACE = 6.0
"""At the highest price of a miss, this many times the reserve is added to `CAREFUL_PACE`.

That releases the reserve with a time constant of a sixth of the period: soon enough to prevent
misses, while one bad spell leaves some of it.
"""
MOST_DEBT = 0.04
"""The debt at which a price reaches its maximum, as a share of the budget.

In a month, that is about a day's allowance. Bursts within a day then move the price gradually, and
no device overspends by more before it pays the full price.
"""
BYTE_PRICE = 1e-9
"""A byte costs `BYTE_PRICE` times (`BYTE_RANGE` ** d - 1), for a relative debt d in 0..1.

It is so low that a small debt hardly affects the decision, even for an input of megabytes.
"""
BYTE_RANGE = 1e7
"""The range of a byte's price. At its top, 100 bytes cost as much as a miss.

It is wide, because the price that keeps a budget depends on the size of the inputs.
"""
JOULE_RANGE = 100.0
"""The range of a joule's price.

At its top, the energy of a request costs as much as a miss. Above that, a device would prefer to
miss.
"""
NEW_SHARE = 0.01
"""The weight of the newest request in the mean energy of a request.

The price of a joule is relative to that mean, so a large weight would make it jump with each
decision.
"""
LEAST_JOULES = 1e-9
"""Joules have no price while the mean energy is below this, as before the first request."""
AIMED_MISSES = 0.25
"""A device aims at this share of the allowed misses.

Misses come in bursts, and the other three quarters are kept for those.
"""
MOST_MISSES = 20.0
"""The largest debt, in misses.

Each miss then raises the price by about a quarter. The cap also limits how long the price stays
high after an outage.
"""
MISS_RANGE = 100.0
"""At the largest debt, a miss costs this many times its usual cost, to outweigh the other costs."""
HIGH_DEBT = 0.9
"""A goal is at risk once its debt reaches this share of the maximum.

From there on the price has little room left to rise, so it may no longer keep the goal. The goal
`in_time` must also have used half of its misses.
"""
HEARTBEAT_BYTES = 1300.0
"""The modelled traffic of a ping with its reply."""
CONTROL_SHARE = 0.025
"""The share of a traffic budget for each kind of control message.

Heartbeats, probes, reports and the requests in reports each get about this much, which leaves nine
tenths for inference.
"""


@dataclass(slots=True)
class Window:
    """A sum over the last period, and at most two slots more."""

    total: float = 0.0
    slots: Annotated[list[float], NUM_SLOTS + 2] = field(
        default_factory=lambda: [0.0] * (NUM_SLOTS + 2)
    )
    """The sum in each slot, newest first. The oldest slot fades while the newest fills."""


@dataclass(slots=True)
class Budget:
    """The account of bytes or joules. A limit of 0 stands for none."""

    limit: float = 0.0
    debt: float = 0.0
    unknown_share: float = 1.0
    """The part of the last period in which nothing was counted."""
    spent: Window = field(default_factory=Window)


@dataclass(slots=True)
class Accounts:
    """The accounts of one device."""

    period_s: float = 1.0
    slot_left: float = 1.0
    """The share of the newest slot that is still to come."""
    in_time: float = 0.0
    """The share of requests that should meet their deadline; 0 for no such goal."""
    miss_debt: float = 0.0
    requests: Window = field(default_factory=Window)
    misses: Window = field(default_factory=Window)
    traffic: Budget = field(default_factory=Budget)
    energy: Budget = field(default_factory=Budget)
    request_joules: float = 0.0
    """The recent mean energy of a computed response; 0 before the first one."""
    responses: Window = field(default_factory=Window)
    degraded: Window = field(default_factory=Window)
    """The degraded ones among the responses. Both are counted while graceful degradation is on."""


def is_sound(accounts: Accounts) -> bool:
    """Whether accounts from a file have windows of the right length, and shares between 0 and 1."""
    counts = (accounts.requests, accounts.misses, accounts.responses, accounts.degraded)
    windows = (*counts, accounts.traffic.spent, accounts.energy.spent)
    shares = (
        accounts.slot_left,
        accounts.miss_debt / MOST_MISSES,
        accounts.traffic.unknown_share,
        accounts.energy.unknown_share,
    )
    has_slots = all(len(window.slots) == NUM_SLOTS + 2 for window in windows)
    return accounts.slot_left > 0 and has_slots and all(0 <= share <= 1 for share in shares)


def set_goals(accounts: Accounts, goals: Goals) -> Accounts:
    """Set the goals of the accounts, and return the accounts.

    They are restarted only if the length of the period changes.
    """
    if goals.period_s != accounts.period_s:
        restart(accounts)
    accounts.period_s = goals.period_s
    accounts.in_time = goals.in_time or 0.0
    accounts.traffic.limit = goals.traffic_bytes or 0.0
    accounts.energy.limit = goals.energy_joules or 0.0
    return accounts


def restart(accounts: Accounts) -> None:
    """Forget the past, as at the start of an episode."""
    _empty(accounts.requests)
    _empty(accounts.misses)
    _empty(accounts.responses)
    _empty(accounts.degraded)
    _empty(accounts.traffic.spent)
    _empty(accounts.energy.spent)
    accounts.traffic.debt = accounts.energy.debt = 0.0
    accounts.slot_left = accounts.traffic.unknown_share = accounts.energy.unknown_share = 1.0
    accounts.miss_debt = accounts.request_joules = 0.0


def advance(accounts: Accounts, duration_s: float) -> None:
    """Let time pass, which pays off debts and moves the windows."""
    share = min(duration_s / accounts.period_s, 2.0)  # in periods; two of them empty every window
    _pay_off(accounts, accounts.traffic, share)
    _pay_off(accounts, accounts.energy, share)
    num_slots = share * NUM_SLOTS
    while num_slots > 0:
        step = min(num_slots, accounts.slot_left)
        _fade(accounts.requests, step / accounts.slot_left)
        _fade(accounts.misses, step / accounts.slot_left)
        _fade(accounts.responses, step / accounts.slot_left)
        _fade(accounts.degraded, step / accounts.slot_left)
        _fade(accounts.traffic.spent, step / accounts.slot_left)
        _fade(accounts.energy.spent, step / accounts.slot_left)
        accounts.slot_left = accounts.slot_left - step or 1.0  # at 0, `_fade` has begun a new slot
        num_slots -= step


def _fade(window: Window, share: float) -> None:
    """Take a share from the oldest slot. If that is all of it, a new slot begins."""
    slots = window.slots
    window.total = max(0.0, window.total - share * slots[-1])
    slots[-1] *= 1 - share
    if share >= 1:
        window.total = 0.0
        for index in range(len(slots) - 1, 0, -1):
            slots[index] = slots[index - 1]
            window.total += slots[index]
        slots[0] = 0.0


def _empty(window: Window) -> None:
    window.total = 0.0
    for index in range(len(window.slots)):
        window.slots[index] = 0.0


def _add(window: Window, amount: float) -> None:
    window.slots[0] += amount
    window.total += amount


def _pay_off(accounts: Accounts, budget: Budget, share: float) -> None:
    """Reduce a budget's debt by what it allows in this share of a period."""
    if not budget.limit:
        budget.unknown_share = min(1.0, budget.unknown_share + share)
        return

    pace = STEADY_PACE
    if accounts.in_time:
        urgency = (accounts.miss_debt / MOST_MISSES) ** 2
        pace = CAREFUL_PACE + RESERVE_PACE * measure_reserve(budget) * urgency

    budget.debt = max(0.0, min(budget.debt, MOST_DEBT * budget.limit) - pace * share * budget.limit)
    budget.unknown_share = max(0.0, budget.unknown_share - share)


def spend(budget: Budget, amount: float) -> None:
    """Charge an amount. A negative one corrects an estimate."""
    if budget.limit:
        budget.debt = max(0.0, budget.debt + amount)
        _add(budget.spent, amount)


def charge_energy(
    accounts: Accounts,
    joules: float,
    is_computed: bool,  # noqa: FBT001  # numba compiles it
) -> None:
    """Charge the energy of a request that has ended, without heartbeats.

    Only a request whose response was computed, and not reused, enters the mean energy.
    """
    spend(accounts.energy, joules)
    if is_computed:
        share = NEW_SHARE if accounts.request_joules else 1.0
        accounts.request_joules += share * (joules - accounts.request_joules)


def count_request(accounts: Accounts, is_missed: bool) -> None:  # noqa: FBT001  # numba compiles it
    """Count a request that has met or missed its deadline."""
    if accounts.in_time:
        _add(accounts.requests, 1.0)
        _add(accounts.misses, 1.0 if is_missed else 0.0)
        debt = accounts.miss_debt + is_missed - AIMED_MISSES * (1 - accounts.in_time)
        accounts.miss_debt = min(max(0.0, debt), MOST_MISSES)


def count_response(accounts: Accounts, *, is_degraded: bool, count: int = 1) -> None:
    """Count responses for `lossy.max_share`."""
    _add(accounts.responses, float(count))
    _add(accounts.degraded, float(count) if is_degraded else 0.0)


def measure_reserve(budget: Budget) -> float:
    """The share of a budget that could be spent at once."""
    # The part of the period in which nothing was counted is taken as spent at `STEADY_PACE`.
    assumed_share = STEADY_PACE * budget.unknown_share
    spent_share = budget.spent.total / budget.limit
    return max(0.0, USABLE_SHARE - assumed_share - spent_share)


def measure_debt(budget: Budget) -> float:
    """The relative debt of a budget, which sets its price: 0 for no price, 1 for the highest."""
    if not budget.limit:
        return 0.0

    too_fast = budget.debt / (MOST_DEBT * budget.limit)
    # This rises from 0 to 1 while the `LAST_SHARE` is spent.
    almost_used_up = 1 - measure_reserve(budget) / LAST_SHARE
    return min(max(too_fast, almost_used_up), 1.0)


def is_used_up(budget: Budget) -> bool:
    """Whether the budget has a limit and no reserve is left, so that spending must wait."""
    return budget.limit > 0 and measure_reserve(budget) == 0


def compute_prices(accounts: Accounts) -> tuple[float, float, float]:
    """The prices of a miss, a byte and a joule."""
    miss_factor = MISS_RANGE ** (accounts.miss_debt / MOST_MISSES) if accounts.in_time else 1.0
    per_byte = BYTE_PRICE * (BYTE_RANGE ** measure_debt(accounts.traffic) - 1)
    per_request = miss_factor * (JOULE_RANGE ** measure_debt(accounts.energy) - 1) / JOULE_RANGE
    per_joule = (
        per_request / accounts.request_joules if accounts.request_joules > LEAST_JOULES else 0.0
    )
    return miss_factor - 1, per_byte, min(per_joule, MAX_PRICE)


def compute_pause_s(accounts: Accounts, num_bytes: float) -> float:
    """The time in which one kind of control message may send `num_bytes`.

    It follows from that kind's share of the traffic budget, and is 0 without a budget.
    """
    limit = accounts.traffic.limit
    if limit:
        return num_bytes * accounts.period_s / (CONTROL_SHARE * limit)
    return 0.0


def view_goals(accounts: Accounts) -> list[GoalView]:
    """The state of each of the device's goals that has a price."""
    per_miss, per_byte, per_joule = map(float, compute_prices(accounts))
    views = []
    if accounts.in_time:
        views.append(_view_slo(accounts, per_miss))
    if accounts.traffic.limit:
        if_used_up = "it has spent too fast, so requests stay on the device"
        views.append(_view_budget("traffic_bytes", accounts.traffic, per_byte, if_used_up))
    if accounts.energy.limit:
        if_used_up = "it has spent too fast, and refuses requests"
        views.append(_view_budget("energy_joules", accounts.energy, per_joule, if_used_up))
    return views


def _view_slo(accounts: Accounts, price: float) -> GoalView:
    target = float(accounts.in_time)
    if accounts.requests.total < 1:
        return GoalView("in_time", "met", target, 1.0, price, has_data=False)

    on_time = float(1 - accounts.misses.total / accounts.requests.total)
    on_time = max(0.0, round(on_time, 12))
    # A device that has used at most half of its allowed misses meets the goal, whatever its debt.
    if on_time >= (1 + accounts.in_time) / 2:
        return GoalView("in_time", "met", target, on_time, price)

    state = _judge(accounts.miss_debt / MOST_MISSES, is_failing=on_time < accounts.in_time)
    return GoalView("in_time", state, target, on_time, price)


def _view_budget(name: GoalName, budget: Budget, price: float, if_used_up: str) -> GoalView:
    spent = max(0.0, float(budget.spent.total))
    state = _judge(measure_debt(budget), is_failing=spent > budget.limit)
    note = if_used_up if is_used_up(budget) else ""
    return GoalView(name, state, float(budget.limit), spent, price, note)


def _judge(debt_share: float, *, is_failing: bool) -> GoalState:
    """A goal that still holds is at risk if its price is near the maximum."""
    if is_failing:
        return "violated"
    if debt_share >= HIGH_DEBT:
        return "at risk"
    return "met"
