"""The goals of a device's owner, and how well the device meets each.

The owner sets `Goals`: a share of requests on time, and budgets for traffic and energy. A device
turns the share on time and the budgets into prices (runtime/core/accounts.py). A price is an extra
cost that its policy sees, and it rises while the device falls short of the goal. Its unit is the
cost of one missed deadline.

A device reports a `GoalView` for each goal. `summarise_goals` reduces the views of many devices to
the worst one for each goal.
"""

from __future__ import annotations

from typing import Annotated, Literal, get_args

import msgspec

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.messages.common import Count, Fraction, NotNegative, Positive

GoalState = Literal["met", "at risk", "violated"]
GOAL_STATES: tuple[GoalState, ...] = get_args(GoalState)
GoalName = Literal["in_time", "max_degraded", "traffic_bytes", "energy_joules"]
GOAL_NAMES: tuple[GoalName, ...] = get_args(GoalName)
GOAL_TITLES = {
    "in_time": "SLO",
    "max_degraded": "degradation limit",
    "traffic_bytes": "traffic budget",
    "energy_joules": "energy budget",
}
MAX_NOTE_CHARS = 200
MAX_AUDIT_VIEWS = 8


class Goals(Config, kw_only=True):
    """What each device must achieve. If goals conflict, `in_time` yields."""

    in_time: Annotated[float, msgspec.Meta(gt=0, lt=1)] | None = None
    """Target SLO attainment: share of the requests that must be on time, such as 0.99.

    `--on-time` sets it.
    """
    traffic_bytes: Positive | None = None
    """The bytes that a device may exchange with its servers and its controller in a period.

    They include heartbeats, reports and packet headers.
    """
    energy_joules: Positive | None = None
    """Modelled energy that a device may spend on requests in a period, above its idle power.

    Beyond it, the device refuses requests.
    """
    period_s: Positive = 30 * 86_400.0
    """The period of the budgets, of `in_time` and of `lossy.max_share`. The default is 30 days."""

    @property
    def has_prices(self) -> bool:
        """Whether any goal is set that a device turns into a price: `in_time` or a budget."""
        return bool(self.in_time or self.traffic_bytes or self.energy_joules)


NO_GOALS = Goals()


class DeviceGoals(Goals, kw_only=True):
    """The goals as a device gets them, with its limit on degraded responses."""

    degrade: bool | None = None
    """Whether graceful degradation is on."""
    max_degraded: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
    """`lossy.max_share`."""


class AuditView(msgspec.Struct, frozen=True):
    """What the recent audits of one lossy choice have measured."""

    model: Annotated[str, msgspec.Meta(max_length=MAX_NOTE_CHARS)]
    choice: Annotated[str, msgspec.Meta(max_length=MAX_NOTE_CHARS)]
    num_audited: Count
    agreement: Fraction
    """The share of them with the full model's prediction.

    For a detector, the mean F1 score of their objects.
    """
    confidence_error: Fraction | None
    """Mean absolute difference between their confidence and the full model's.

    It is None if they have no confidence.
    """
    is_withdrawn: bool

    def describe(self) -> str:
        """The figures in words."""
        state = "is withdrawn, and " if self.is_withdrawn else ""
        plural = "" if self.num_audited == 1 else "s"
        text = (
            f"{self.choice} of {self.model} {state}had an agreement of {self.agreement:.0%} in"
            f" {self.num_audited} audit{plural}"
        )
        if self.confidence_error is None:
            return text
        return f"{text} (confidence off by {self.confidence_error:.2f} on average)"


class GoalView(msgspec.Struct, frozen=True, array_like=True):
    """How well a device meets one goal."""

    name: GoalName
    state: GoalState
    limit: NotNegative
    value: NotNegative
    """The value reached in the last period."""
    price: NotNegative = 0.0
    """The goal's price, in deadline misses.

    It is the extra weight of a miss, or the cost of a byte or a joule.
    """
    note: Annotated[str, msgspec.Meta(max_length=MAX_NOTE_CHARS)] = ""
    audits: Annotated[tuple[AuditView, ...], msgspec.Meta(max_length=MAX_AUDIT_VIEWS)] = ()
    has_data: bool = True
    """False for an SLO without requests. Its state is then `met`."""

    def describe(self, device: str) -> str:
        """A sentence with the goal's state and figures on this device."""
        if not self.has_data:
            return f"SLO has no data on {device}: no requests yet (target {100 * self.limit:g}%)"

        heading = f"{GOAL_TITLES[self.name]} {self.state}"
        if self.name == "in_time":
            text = f"{self.value:.2%} of requests were on time (target {100 * self.limit:g}%)"
        elif self.name == "max_degraded" and self.limit == 1:  # the owner has set no cap
            heading = "degradation" if self.state == "met" else f"degradation {self.state}"
            text = f"{self.value:.2%} of responses were degraded"
        elif self.name == "max_degraded":
            text = f"{self.value:.2%} of responses were degraded (limit {100 * self.limit:g}%)"
        else:
            unit, size = ("MB", 1e6) if self.name == "traffic_bytes" else ("J", 1.0)
            text = f"{self.value / size:,.2f} of {self.limit / size:,.2f} {unit} used"

        details = "; ".join(filter(None, (text, self.note, *map(AuditView.describe, self.audits))))
        return f"{heading} on {device}: {details}"

    @property
    def severity(self) -> tuple[bool, int, float]:
        """A key by which the worst device comes last."""
        badness = -self.value if self.name == "in_time" else self.value
        return self.has_data, GOAL_STATES.index(self.state), badness


GoalViews = Annotated[tuple[GoalView, ...], msgspec.Meta(max_length=len(GOAL_NAMES))]


class GoalSummary(msgspec.Struct, frozen=True):
    """One goal of several devices."""

    device: str
    worst: GoalView
    """The goal's state on `device`, which is the worst device."""
    num_devices: dict[GoalState, Count]
    """The states that any device is in. Devices without data are in no state."""

    def describe(self) -> str:
        """A sentence with the state of the worst device."""
        num_more = self.num_devices.get(self.worst.state, 1) - 1
        devices = f"{self.device} and {num_more} more" if num_more > 0 else self.device
        return self.worst.describe(devices)


def summarise_goals(devices: dict[str, GoalViews]) -> tuple[GoalSummary, ...]:
    """A summary of each goal that any of the named devices has."""
    summaries = []
    for name in GOAL_NAMES:
        found = [
            (device, view)
            for device, views in devices.items()
            for view in views
            if view.name == name
        ]
        if found:
            states = [view.state for _, view in found if view.has_data]
            counts = {state: states.count(state) for state in GOAL_STATES if state in states}
            summaries.append(GoalSummary(*max(found, key=lambda pair: pair[1].severity), counts))
    return tuple(summaries)
