"""The goals of a device's owner, and how well the device meets each.

The owner sets `Goals`: a share of requests in time, a limit on changed answers, and budgets for traffic and energy.  A device turns the
share in time and the budgets into prices (runtime/accounts.py).  A price is an extra cost that its policy sees, and it rises while the
device falls short of the goal.  Its unit is the cost of one missed deadline.

A device reports a `GoalView` for each goal.  `summarise_goals` reduces the views of many devices to the worst one for each goal.
"""

from __future__ import annotations

from typing import Annotated, Literal, get_args

import msgspec

from drlctl.runtime.config import Config
from drlctl.runtime.messages.common import Count, Fraction, NotNegative, Positive

GoalState = Literal["met", "at risk", "out of reach"]
GOAL_STATES: tuple[GoalState, ...] = get_args(GoalState)
GoalName = Literal["in_time", "changed_answers", "traffic_bytes", "energy_joules"]
GOAL_NAMES: tuple[GoalName, ...] = get_args(GoalName)
MAX_NOTE_CHARS = 200


class Goals(Config, kw_only=True):
    """What each device must achieve.  If goals conflict, `in_time` yields."""

    in_time: Annotated[float, msgspec.Meta(gt=0, lt=1)] | None = None
    """Share of the requests that get an answer within their deadline, such as 0.99."""
    changed_answers: Fraction | None = None
    """Share of the answers of each class that may differ from those of the untouched model. A variant, exit or codec is used only with
    evidence that it keeps this limit; 1 allows all. Default: 0, but 1 for the models that come with drlctl."""
    traffic_bytes: Positive | None = None
    """Bytes that a device may exchange with its servers and its controller in a period, with heartbeats, reports and packet headers."""
    energy_joules: Positive | None = None
    """Modelled energy that a device may spend on requests in a period, above its idle power. Beyond it, the device refuses requests."""
    period_s: Positive = 30 * 86_400.0
    """The period of the budgets, and of the share in time. The default is 30 days."""

    @property
    def has_prices(self) -> bool:
        """Whether any goal is set that a device turns into a price: `in_time` or a budget."""
        return bool(self.in_time or self.traffic_bytes or self.energy_joules)


NO_GOALS = Goals()


class GoalView(msgspec.Struct, frozen=True, array_like=True):
    """How well a device meets one goal."""

    name: GoalName
    state: GoalState
    limit: NotNegative
    value: NotNegative
    """The value reached in the last period.  For changed answers, it is the highest audited share of a choice in use."""
    price: NotNegative = 0.0
    """The goal's price in deadline misses: the extra weight of a miss, or the cost of a byte or a joule."""
    note: Annotated[str, msgspec.Meta(max_length=MAX_NOTE_CHARS)] = ""

    def describe(self) -> str:
        """The figures, and what the goal costs, in words."""
        if self.name == "in_time":
            price = _describe_price(self.price, f"a miss weighs {1 + self.price:.3g} times as much")
            text = f"{self.value:.2%} of at least {self.limit:.2%}; {price}"
        elif self.name == "changed_answers":
            text = f"{self.value:.2%} of at most {self.limit:.2%}"
        else:
            unit, size = ("MB", 1e6) if self.name == "traffic_bytes" else ("J", 1.0)
            price = _describe_price(self.price * size, f"1 {unit} weighs as much as {self.price * size:,.2f} misses")
            text = f"{self.value / size:,.2f} of {self.limit / size:,.2f} {unit}; {price}"
        if self.note:
            return f"{text}; {self.note}"
        return text

    @property
    def severity(self) -> tuple[int, float]:
        """A key by which the worst device comes last."""
        return GOAL_STATES.index(self.state), self.price or self.value


def _describe_price(misses: float, effect: str) -> str:
    if round(misses, 2) == 0:
        return "its price is about zero"
    return f"to keep it, {effect}"


GoalViews = Annotated[tuple[GoalView, ...], msgspec.Meta(max_length=len(GOAL_NAMES))]


class GoalSummary(msgspec.Struct, frozen=True):
    """One goal of several devices."""

    device: str
    worst: GoalView
    """The goal's state on `device`, which is the worst device."""
    num_devices: dict[GoalState, Count]

    def describe(self) -> str:
        """A sentence with the state of the worst device."""
        num_more = self.num_devices.get(self.worst.state, 1) - 1
        where = f"{self.device} and {num_more} more" if num_more else self.device
        return f"goal {self.worst.name} is {self.worst.state} on {where}: {self.worst.describe()}"


def summarise_goals(devices: dict[str, GoalViews]) -> tuple[GoalSummary, ...]:
    """A summary of each goal that any of the named devices has."""
    summaries = []
    for name in GOAL_NAMES:
        found = [(device, view) for device, views in devices.items() for view in views if view.name == name]
        if found:
            counts = {state: sum(view.state == state for _, view in found) for state in GOAL_STATES}
            summaries.append(GoalSummary(*max(found, key=lambda pair: pair[1].severity), counts))
    return tuple(summaries)
