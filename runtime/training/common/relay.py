"""The relay: a node between clients and server that forwards messages without averaging."""

from __future__ import annotations

from drlctl.runtime.messages import (
    Contribution,
    Declined,
    FitJob,
    FitPhase,
    FitReport,
    Gossip,
    Join,
    KeyBook,
    KeyShares,
    MaskKeys,
    PeerState,
    Revealed,
    Round,
    Score,
    SealedShares,
    Survivors,
    Upload,
    Uploaded,
    Wanted,
)
from drlctl.runtime.protocol.events import Instruction, Received
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.role import RoleBase
from drlctl.runtime.transport.codecs.payload import Payload


class Relay(RoleBase):
    """Forwards messages, and keeps the connection of each client."""

    def __init__(self, job: FitJob, ports: Ports) -> None:
        super().__init__(job, ports)
        self._peers: dict[str, bytes] = {}
        self._rounds = 0

    def on_message(self, event: Received) -> list[Instruction]:
        """Acknowledge payloads and forward messages."""
        match event.message:
            case Join(client=client) if event.source == "down":
                self._peers[client] = event.peer
                return self._ports.up_control(event.message)
            case Declined() | Score() | Uploaded() | MaskKeys() | KeyShares() | Revealed() if event.source == "down":
                return self._ports.up_control(event.message)
            case Gossip(target=target) if target in self._peers:
                return [*self._ports.acknowledge(event), *self._pass_down(target, event.message, event.payload)]
            case Contribution() | Upload() | PeerState() | Gossip() if event.source == "down":
                passed_on = self._pass_up(event.message, event.payload, event.at_s)
                return [*self._ports.acknowledge(event), *passed_on]
            case Round(client=client) if event.source == "up":
                self._rounds = max(self._rounds, event.message.round)
                return [*self._ports.acknowledge(event), *self._pass_down(client, event.message, event.payload)]
            case Wanted() | KeyBook() | SealedShares() | Survivors() if event.source == "up" and event.message.client in self._peers:
                client = event.message.client
                return [self._ports.down_control(self._peers[client], event.message)]
            case _:
                return []

    def _pass_up(self, message: Contribution | Upload | PeerState | Gossip, payload: Payload, at_s: float) -> list[Instruction]:
        sent = self._ports.up(message, payload, at_s)
        return [sent.send] if sent is not None else []  # if unsent, the server counts the client as missing at the deadline

    def _pass_down(self, client: str, message: Round | Gossip, payload: Payload) -> list[Instruction]:
        peer = self._peers.get(client)
        if peer is None:
            assert isinstance(message, Round), "gossip goes down only to a peer that has joined"
            return self._decline(message.round, f"{client} has not joined at {self._ports.name}", client)
        return [self._ports.down(peer, message, payload).send]

    def report(self, request_id: int, since_round: int) -> FitReport:
        """The joined clients and the last round forwarded."""
        phase: FitPhase = "training" if self._rounds else "joining"
        return FitReport(request_id=request_id, job=self._job.name, phase=phase, round=self._rounds, joined=tuple(self._peers))
