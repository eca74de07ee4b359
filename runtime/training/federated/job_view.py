"""A client's view of its training job: features for decisions about requests on the same node.

A device may train as a federated client while it serves inference requests. Its policy then
observes the job as a `JobView`. With a request's decision, the policy may also choose tau, the
local steps per round. `tau_due` tells it when to do so. `FederatedClient` calls `begin` and
`advance` as its rounds go on. `decide` only notes that the policy has chosen a tau.
"""

from __future__ import annotations

from drlctl.runtime.messages import JobView, Round

TAU_VALID_S = 1.0
"""How long a decision on tau is valid.

A decision is due in every round, and again after this time, so that the next round's tau fits the
current link and load.
"""


class ClientJobView:
    """One client's view of one job. Callers pass the time in."""

    def __init__(self) -> None:
        self._round: Round | None = None
        self._arrived_at_s = self._last_round_s = self._loss_drop = 0.0
        self._num_steps = 0
        self._decided_after = -1
        """Number of rounds that were finished when the policy last chose tau.

        It is -1 before its first choice.
        """
        self._decided_at_s = 0.0

    def begin(self, message: Round, at_s: float) -> None:
        """A round's weights have arrived.

        If it repeats a failed round, the weights are the same, and the last round's figures are
        kept.
        """
        last = self._round
        if last is not None and message.num_rounds > last.num_rounds:
            self._last_round_s = max(0.0, at_s - self._arrived_at_s)
            self._loss_drop = (
                last.loss - message.loss
                if last.loss is not None and message.loss is not None
                else 0.0
            )

        self._round = message
        self._arrived_at_s = at_s
        self._num_steps = 0

    def advance(self, round_number: int, num_steps: int) -> None:
        """`num_steps` local steps of the round are done."""
        if self._round is not None and round_number == self._round.round:
            self._num_steps = min(num_steps, self._round.tau)

    def decide(self, at_s: float) -> None:
        """A decision has set tau."""
        if self._round is not None:
            self._decided_after = self._round.num_rounds
            self._decided_at_s = at_s

    def view(self, at_s: float, outstanding_bytes: int) -> JobView | None:
        """The current view; None before the first round, or if the loss is unknown.

        `outstanding_bytes`: the bytes of the client's last update that are not yet acknowledged.
        """
        if self._round is None or self._round.loss is None:
            return None
        return JobView(
            num_rounds=self._round.num_rounds,
            tau=self._round.tau,
            num_steps=self._num_steps,
            since_s=max(0.0, at_s - self._arrived_at_s),
            last_round_s=self._last_round_s,
            loss=self._round.loss,
            loss_drop=self._loss_drop,
            drift=self._round.drift or 0.0,
            overhead_steps=self._round.overhead_steps,
            outstanding_bytes=outstanding_bytes,
            tau_due=self._round.num_rounds > self._decided_after
            or at_s - self._decided_at_s >= TAU_VALID_S,
        )
