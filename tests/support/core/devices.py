"""Policies and events for tests of a device's state machine."""

from __future__ import annotations

from dataclasses import dataclass

from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import Instruction, Send
from drlctl.runtime.core.policy import OwnDecision
from drlctl.runtime.messages import (
    Decision,
    DeviceReport,
    Failure,
    Message,
    Observation,
    Outcome,
    Reason,
    Result,
)
from drlctl.runtime.transport.frames import from_frames
from tests.support.core.machines import FixedFallback, decision, received, sent

ON_EDGE, ON_DEVICE, EARLY = decision((0, 3)), decision((3, 3)), decision((2, 2), exit=0)


def outcome_in(out: list[Instruction]) -> Outcome:
    """The only message to a client, which must be an outcome."""
    (outcome,) = sent(out, "down")
    assert isinstance(outcome, Outcome)
    return outcome


@dataclass(eq=False)
class FixedPolicy:
    """A policy whose digest repeats one character."""

    character: str
    decision: Decision | None = ON_EDGE
    reason: Reason = "policy"
    failure: str = ""
    seen: Observation | None = None
    observed: tuple[int, ...] = ()
    unused_decisions: tuple[Decision, ...] = ()
    is_stateless: bool = False
    fallback = FixedFallback(lambda _: EARLY)

    @property
    def digest(self) -> str:
        return self.character * 64

    @property
    def shown_digest(self) -> str:
        return self.digest

    @property
    def decisions(self) -> tuple[Decision, ...]:
        return (self.decision, *self.unused_decisions) if self.decision else ()

    def decide(self, observation: Observation) -> OwnDecision:
        self.seen = observation
        return OwnDecision(self.decision, self.reason, 0.001)

    def keep_to(self, manifest: object, allowance: object, measured: object = ()) -> None:
        """It has only one decision."""

    def read(self, report: DeviceReport, at_s: float) -> None:
        """It has no drift."""

    def observe(self, request_id: int, outcome: Outcome) -> None:
        self.observed += (request_id,)


def tell_as_controller(
    device: DeviceMachine, message: Message, at_s: float = 1.0
) -> list[Instruction]:
    """Give the device a message from its controller."""
    return device.handle(received(message, at_s=at_s, source="controller"))


def answered_clients(out: list[Instruction]) -> list[bytes]:
    """The clients that got a response."""
    down = [item for item in out if isinstance(item, Send) and item.target == "down"]
    return [
        item.peer
        for item in down
        if isinstance(from_frames(item.frames)[0], Outcome | Result | Failure)
    ]
