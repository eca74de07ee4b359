"""The server of federated, hierarchical and split jobs. rounds.py has the round itself.

If clients have their own data, they also evaluate: they score each round's weights before they
train, so a record is complete one round later. Where the job waits for the evaluation, an extra
round asks only for scores. A final round carries the job's initial weights, so that each client,
even one that joined late, compares the old and the new version on the same examples.
"""

from __future__ import annotations

from contextlib import suppress

import numpy as np
from msgspec.structs import astuple, replace

from drlctl.runtime.errors import RoundFailed
from drlctl.runtime.messages import Round, RoundRecord, Scores, Scoring
from drlctl.runtime.training.common.calls import JobNode
from drlctl.runtime.training.common.coroutines import wait_until
from drlctl.runtime.training.common.loop import JobLoop, RoundResult
from drlctl.runtime.training.federated.evidence import summarise_outcomes
from drlctl.runtime.training.federated.rounds import Cohort, FederatedRound
from drlctl.runtime.training.federated.scores import pool_tallies


class FederatedServer(JobLoop):
    """Runs rounds of the given kind."""

    def __init__(self, node: JobNode, kind: type[FederatedRound] = FederatedRound) -> None:
        super().__init__(node)
        self.cohort = Cohort(node, has_edges=self.job.architecture == "hierarchical")
        self.quorum = self.cohort.quorum
        self._kind = kind
        self._scores = Scores()
        """Those of the last attempt that has ended."""
        if node.prepared.base is not None:
            self.cohort.set_base(node.prepared.base)

    async def run_round(self, order: Round) -> RoundResult:
        """Collect updates, and aggregate them."""
        self.node.reset_counters()
        if self.job.data.is_own and (self.is_evaluating or not self.num_rounds):
            order = replace(order, scoring="first")

        attempt = self._kind(self.cohort, order, self.weights, self.job.round_deadline_s)
        try:
            await attempt.collect()
        finally:
            self._scores = attempt.scores

        if self.job.data.is_own and not self.num_rounds:
            _, self.initial_loss = pool_tallies(attempt.scores.tallies.values())
        await wait_until(lambda: not self.is_evaluating)
        done = await attempt.aggregate()
        return done.weights, self.make_record(
            sorted(attempt.updates),
            attempt.drawn,
            attempt.measure(),
            left_out=attempt.left_out,
            epsilon=done.epsilon,
            drift=done.drift,
            air=done.air,
            masking=done.masking,
            surface=done.surface and astuple(done.surface),
        )

    async def evaluate(self, record: RoundRecord) -> RoundRecord:
        """Evaluate on the server's test split, or on the examples that the clients hold back."""
        if not self.job.data.is_own:
            return await super().evaluate(record)
        if self.waits_for_evaluation or self.is_last():
            self._scores = (await self.score("only", self.weights)).scores
        else:
            earlier = self._scores
            await wait_until(lambda: self._scores is not earlier)

        tallies = self._scores.tallies
        accuracy, loss = pool_tallies(tallies.values())
        if self.is_last(accuracy) and (first := self.node.prepared.first_weights) is not None:
            attempt = await self.score("compare", first)
            outcomes = summarise_outcomes(attempt.scores, attempt.counts, self.job.data)
            record = replace(record, comparison=replace(outcomes, silent=attempt.list_unscored()))
        return replace(record, accuracy=accuracy, test_loss=loss, held_back=tallies)

    async def score(self, scoring: Scoring, weights: np.ndarray) -> FederatedRound:
        """Run a round without training, and return it with the scores that have arrived.

        A failed one is not repeated, because two secure sums over different clients would reveal
        their difference.
        """
        attempt = self._kind(
            self.cohort, self.make_order(scoring=scoring), weights, self.job.round_deadline_s
        )
        with suppress(RoundFailed):
            await attempt.collect()
        return attempt
