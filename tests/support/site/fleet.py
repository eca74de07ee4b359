"""Devices that report to a Canary in virtual time, with costs that a test chooses."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from drlctl.releases.canary import Canary, CanaryState, Verdict
from drlctl.runtime.messages import CanaryTurn
from drlctl.runtime.messages.releases import MAX_TURN_REQUESTS
from drlctl.runtime.node.features.reports import ROLLOUT_PERIOD_S

USUAL_COST, MISS_COST = 0.3, 4.0


@dataclass
class HonestDevice:
    """Has Poisson arrivals, and hears of a turn one report late."""

    rate_per_s: float = 20.0
    factor: float = 1.0
    """Of the candidate's cost."""
    failing: tuple[float, float] = (0.0, 0.0)
    """Share of the requests of the present policy, and of the candidate."""
    spread: float = 0.3
    """Standard deviation of the logarithm of a cost."""
    outage_s: tuple[float, float] = (0.0, 0.0)
    """All requests between these times fail."""
    model: str = "model"
    usual_cost: float = USUAL_COST
    num_requests: int = 0
    num_tried: int = 0
    _next_at_s: float = 0.0
    _turn: CanaryTurn | None = None
    _num_by_turn: Counter[CanaryTurn | None] = field(default_factory=Counter)

    def __call__(self, canary: Canary, name: str, now_s: float, draw: random.Random) -> None:
        while self._next_at_s <= now_s:
            self._next_at_s += draw.expovariate(self.rate_per_s)
            self._num_by_turn[self._turn] += 1
            turn = self._turn if self._num_by_turn[self._turn] <= MAX_TURN_REQUESTS else None
            is_tried = turn is not None and turn.is_candidates
            self.num_requests += 1
            self.num_tried += is_tried
            has_failed = (
                draw.random() < self.failing[is_tried]
                or self.outage_s[0] < now_s < self.outage_s[1]
            )
            cost = (
                MISS_COST
                if has_failed
                else self.usual_cost
                * draw.lognormvariate(0.0, self.spread)
                * (self.factor if is_tried else 1.0)
            )
            canary.add(
                name, self.model, turn and turn.number, cost, has_failed=has_failed, is_decided=True
            )
        self._turn = canary.get_turn(name)


Device = Callable[[Canary, str, float, random.Random], None]


def idle(*_: object) -> None:
    """A device that is connected, and has no requests."""


def run_canary(
    devices: list[Device], seed: int = 0, restart_every: int = 0
) -> tuple[Verdict, float]:
    """The verdict and its time.

    `restart_every`: after so many reports, a new Canary with another clock reads the saved state.
    """
    canary = Canary(MISS_COST)
    named = {
        f"device {number}": (device, random.Random(f"{seed} {number}"))
        for number, device in enumerate(devices)
    }
    offset_s = 0.0
    for step in range(1, 100_000):
        now_s = step * ROLLOUT_PERIOD_S
        for name, (device, draw) in named.items():
            device(canary, name, now_s, draw)
            canary.advance(named, now_s + offset_s)
        if canary.verdict is not None:
            return canary.verdict, now_s
        if restart_every and step % restart_every == 0:
            canary = Canary(
                MISS_COST, msgspec.json.decode(msgspec.json.encode(canary.state), type=CanaryState)
            )
            offset_s -= 1000.0
    raise AssertionError("no verdict")
