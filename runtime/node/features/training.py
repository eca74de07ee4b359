"""Training jobs as an extension of a node. runtime/training has their roles."""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

from drlctl.runtime.core.clients import KnownClient
from drlctl.runtime.core.events import Instruction, Received, Tick, TrainerDone, Undelivered
from drlctl.runtime.core.plugins import Extension, Faulted, Notice, RequestHook
from drlctl.runtime.core.request import Request
from drlctl.runtime.messages import ANSWERED, Outcome, Routed, TrainingMessage
from drlctl.runtime.training.federated.client import FederatedClient
from drlctl.runtime.training.participant import Participant


class Training(Extension, RequestHook[Request]):
    """Passes the events of training jobs to the node's Participant."""

    handles = (*get_args(TrainingMessage), Tick, TrainerDone, Undelivered, Faulted)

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
                participant.on_undelivered(event.request_id)
            case Faulted(event=Tick() | TrainerDone() | Received(message=Routed()) as cause):
                out = participant.abandon(cause.at_s)

        self.next_tick_at_s = participant.next_tick_at_s
        return out

    def on_outcome(self, caller: KnownClient, outcome: Outcome, request: Request | None) -> None:
        """Note the latency of a request that was served while this device takes part in a job."""
        if (
            isinstance(client := self.participant.role, FederatedClient)
            and request is not None
            and outcome.status in ANSWERED
        ):
            client.latencies_s.append(outcome.latency_s)
