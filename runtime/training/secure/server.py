"""The server with secure aggregation: between a round's last update and its aggregation, clients unmask the sum.

a round:  open ─► closed ─► Survivors ─► Revealed from a threshold ─► Unmask ─► record ─► Save ─► next

Clients mask their updates, and hold shares of each other's secrets. The server names the Survivors, whose updates count. When a
threshold of clients has Revealed their shares, it can remove the masks from the sum.

A job on the clients' own data ends with a round in which they compare its first weights with its last (`_is_comparing`). That round sums
outcomes in place of updates: for each class, the numbers of examples that both, one or neither of the two versions get right.
"""

from __future__ import annotations

import msgspec

from drlctl.runtime.messages import FitJob, KeyShares, MaskKeys, Revealed, RoundRecord
from drlctl.runtime.protocol.events import Instruction, Received
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.tasks import Prepared
from drlctl.runtime.training.federated.rounds import Collected
from drlctl.runtime.training.federated.server import FederatedServer
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated
from drlctl.runtime.training.secure.rounds import SecureRounds


class SecureServer(FederatedServer):
    """The server of a job with masked updates."""

    def __init__(self, job: FitJob, clients: tuple[str, ...], prepared: Prepared, ports: Ports, at_s: float) -> None:
        super().__init__(job, clients, prepared, ports, at_s)
        self._waiting: Aggregate | None = None
        """The aggregation of the closed round, held back until enough clients have revealed their shares."""

    def on_message(self, event: Received) -> list[Instruction]:
        """Handle masking messages, and pass all others to FederatedServer."""
        if isinstance(event.message, MaskKeys | KeyShares | Revealed):
            if event.source == "down":
                return [*self._secure_rounds.on_masking(event), *self._advance(event.at_s)]
            return []
        return super().on_message(event)

    @property
    def _secure_rounds(self) -> SecureRounds:
        assert isinstance(self._rounds, SecureRounds)
        return self._rounds

    def _make_rounds(self, clients: tuple[str, ...], num_parameters: int) -> SecureRounds:
        return SecureRounds(self._job, clients, num_parameters, self._ports)

    def _advance(self, at_s: float) -> list[Instruction]:
        """While an aggregation is held back, follow the round's exchange of keys and shares. Its phase `lost` means that it has failed."""
        exchange = self._secure_rounds.exchange
        waiting = self._waiting
        if waiting is None or exchange is None:
            return super()._advance(at_s)
        if exchange.phase == "revealed":
            self._waiting = None
            return [exchange.unmask(waiting)]
        if exchange.phase == "lost":
            self._waiting = self._collected = None
            if self._is_comparing:
                return self._on_scored(at_s)
            return self._retry(at_s, self._secure_rounds.failure)
        return []

    def _on_scored(self, at_s: float) -> list[Instruction]:
        """Go on after the clients have evaluated the weights. In the comparing round, first unmask the sum of their outcomes.

        This method then runs again when the unmasking has ended. A failed one is not repeated, because two sums over different clients
        would reveal their difference.
        """
        if self._is_comparing and self._rounds.phase == "closed":
            return self._aggregate(at_s)
        return super()._on_scored(at_s)

    def _on_aggregated(self, result: Aggregated, at_s: float) -> list[Instruction]:
        if not self._is_comparing:
            return super()._on_aggregated(result, at_s)
        if result.outcomes is not None:
            self._by_class = result.outcomes
        return self._on_scored(at_s)

    def _aggregate(self, at_s: float) -> list[Instruction]:
        """Hold the aggregation back, and ask the clients whose updates count to reveal their shares."""
        (task,) = super()._aggregate(at_s)
        assert isinstance(task, Aggregate)
        assert self._secure_rounds.exchange is not None
        assert self._collected is not None
        self._waiting = task
        return self._secure_rounds.exchange.ask(self._collected.clients, at_s)

    def _record(self, collected: Collected, result: Aggregated, at_s: float) -> RoundRecord:
        """The record of the round, with the cost of masking. Its bytes are added to (uplink, WAN) in both directions."""
        record = super()._record(collected, result, at_s)
        assert self._secure_rounds.exchange is not None
        cost = self._secure_rounds.exchange.get_cost()
        by_wan = self._job.root == "cloud"
        up = (record.up_bytes[0] + cost.up_bytes, record.up_bytes[1] + cost.up_bytes if by_wan else 0)
        down = (record.down_bytes[0] + cost.down_bytes, record.down_bytes[1] + cost.down_bytes if by_wan else 0)
        return msgspec.structs.replace(record, masking=cost, up_bytes=up, down_bytes=down)
