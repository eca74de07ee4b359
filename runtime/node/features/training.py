"""Training jobs as an extension of a node. runtime/training has their roles."""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

from drlctl.runtime.messages import TrainingMessage
from drlctl.runtime.node.plugins import Extension, Faulted, Notice, UpstreamLost
from drlctl.runtime.protocol.events import Instruction, Received, Tick, TrainerDone, Undelivered
from drlctl.runtime.training.participant import Participant


class Training(Extension):
    """Passes the events of training jobs to the node's Participant."""

    handles = (*get_args(TrainingMessage), Tick, TrainerDone, Undelivered, UpstreamLost, Faulted)

    def __init__(self, participant: Participant) -> None:
        self.participant = participant

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Process an event, and return the instructions that follow from it."""
        participant = self.participant
        out: list[Instruction] = []
        match event:
            case Received():
                out = participant.on_message(event)
            case Tick():
                out = participant.tick(event.at_s)
            case TrainerDone():
                out = participant.on_done(event.result, event.at_s)
            case Undelivered():
                out = participant.on_undelivered(event.request_id, event.at_s)
            case UpstreamLost():
                out = participant.on_upstream_lost(event.at_s)
            case Faulted(event=Tick() | TrainerDone()):
                out = participant.abandon()
        self.next_tick_at_s = participant.next_tick_at_s
        return out
