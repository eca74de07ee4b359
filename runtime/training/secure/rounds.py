"""Rounds with secure aggregation: clients exchange keys and shares first, and the server unmasks the closed round's sum.

Each client hides its update under random masks, and gives the other clients shares of its secrets. From enough shares, the server can
remove the masks from the sum, also if some clients drop out. `Rounds` collects the updates, and `MaskExchange` the keys and shares.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from drlctl.runtime.messages import MIN_HIDDEN, Declined, Masking, Round
from drlctl.runtime.protocol.events import Instruction, Received
from drlctl.runtime.training.aggregation.update import cap_claimed_examples
from drlctl.runtime.training.federated.rounds import Rounds, RoundsPhase
from drlctl.runtime.training.secure.exchange import MaskExchange


class SecureRounds(Rounds):
    """Rounds with masked updates. `exchange` is the masking protocol of the current round; None if it masks nothing.

    Every step needs a threshold of clients: more than half of them, and at least MIN_HIDDEN.
    """

    exchange: MaskExchange | None = None

    @property
    def phase(self) -> RoundsPhase:
        """Phase of the current round. It is also `failed` if the masking protocol failed."""
        if self.exchange is not None and self.exchange.phase == "lost":
            return "failed"
        return super().phase

    @property
    def failure(self) -> str:
        """Reason for the failed round."""
        reason = self.exchange.loss if self.exchange is not None else None
        if reason is None:
            return super().failure
        return f"secure aggregation failed: {reason}"

    @property
    def deadline_at_s(self) -> float:
        """Deadline of the round or of the current masking step."""
        return min(super().deadline_at_s, self.exchange.deadline_at_s if self.exchange is not None else math.inf)

    def poll(self, at_s: float) -> list[Instruction]:
        """Check the deadlines."""
        out = self.exchange.tick(at_s) if self.exchange is not None else []
        self._leave_out(at_s)
        return [*out, *super().poll(at_s)]

    def on_masking(self, event: Received) -> list[Instruction]:
        """Keys, shares or revealed shares of a client."""
        if self.exchange is None:
            return []
        out = self.exchange.on_message(event)
        self._leave_out(event.at_s)
        return out

    def on_declined(self, declined: Declined, at_s: float) -> list[Instruction]:
        """A client will not send an update or shares."""
        out = super().on_declined(declined, at_s)
        is_current = self._open is not None and declined.round == self._open.state.config.round
        if is_current and self.exchange is not None:
            return [*out, *self.exchange.give_up_on(declined.client, at_s)]
        return out

    # ------------------------------------------------------------ differences from other rounds

    def _on_drawn(self, message: Round, drawn: Sequence[str], at_s: float) -> None:
        """Begin the masking protocol with the clients that were drawn for this round, before they get the weights."""
        if message.scoring == "only":  # the clients only evaluate the weights, and send no update
            self.exchange = None
            return
        examples = cap_claimed_examples({name: self._members[name].num_examples for name in drawn}, self._job.max_claim)
        if message.scoring == "compare":  # the clients send counts of right answers in place of updates, and all count equally
            examples = dict.fromkeys(drawn, 1)
        threshold = self._quorum(len(drawn))
        self.exchange = MaskExchange(
            self._job, message.round, examples, threshold, self._ports, lambda name: self._members[name].peer, at_s
        )  # fmt: skip

    def _masking(self, client: str) -> Masking | None:
        """The masking settings that the client gets with the round: its number and weight, the number of clients, and the threshold."""
        if self.exchange is None:
            return None
        return self.exchange.place(client)

    def _quorum(self, num_drawn: int) -> int:
        return max(super()._quorum(num_drawn), num_drawn // 2 + 1, MIN_HIDDEN)

    def _leave_out(self, at_s: float) -> None:
        """Let the open round stop waiting for the clients that have dropped out of the masking protocol."""
        if self.exchange is not None and self._open is not None:
            for name in self.exchange.gone:
                self._open.state.give_up_on(name, at_s)
