"""Lets time pass for an idle device."""

from __future__ import annotations

from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.messages import Message, NodeTelemetry, Pong
from tests.support.core.machines import received, sent, tick

NODES = (NodeTelemetry(tier="edge"), NodeTelemetry(tier="cloud"))


def run_idle(
    device: DeviceMachine, from_s: float, until_s: float, *, edge_answers: bool = True
) -> list[Message]:
    """Let time pass, and return all the device's messages to the edge and the controller."""
    messages, at_s = [], from_s
    while (at_s := max(at_s, device.next_tick_at_s)) < until_s:
        out = device.handle(tick(at_s))
        messages += sent(out, "up") + sent(out, "controller")
        for ping in sent(out, "up") if edge_answers else ():
            device.handle(
                received(
                    Pong(sequence=getattr(ping, "sequence", 0), nodes=NODES), at_s=at_s, source="up"
                )
            )
    return messages
