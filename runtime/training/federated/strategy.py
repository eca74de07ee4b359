"""Custom strategies, which are a user's classes that run the rounds of a job.

A strategy decides who trains from which weights in a round, and how the updates are combined.

Its `run_round(weights, clients)` is a generator. It yields `(weights, clients)` to have those
clients train, receives their valid updates, and returns the new weights. It runs in the server's
training thread, and only if the operator has allowed it (access.py).
"""

from __future__ import annotations

from statistics import fmean

from drlctl.runtime.messages import Round
from drlctl.runtime.training.aggregation.update import chain_metrics
from drlctl.runtime.training.common.calls import JobNode
from drlctl.runtime.training.common.loop import RoundResult
from drlctl.runtime.training.federated.rounds import FederatedRound, require_quorum
from drlctl.runtime.training.federated.scores import pool_tallies
from drlctl.runtime.training.federated.server import FederatedServer
from drlctl.runtime.training.federated.tasks import RunStrategy


class StrategyServer(FederatedServer):
    """Carries out the steps that a strategy yields. Each has the deadline of a round."""

    def __init__(self, node: JobNode) -> None:
        super().__init__(node)
        self.waits_for_evaluation = True  # clients may never get the global weights to train from

    async def run_round(self, order: Round) -> RoundResult:
        """Run a round of the strategy.

        It succeeds if a quorum of the clients that the strategy has asked have sent an update.
        """
        if self.job.data.is_own and not self.num_rounds:
            evaluation = await self.score("only", self.weights)
            _, self.initial_loss = pool_tallies(evaluation.scores.tallies.values())

        self.node.reset_counters()
        attempts: list[FederatedRound] = []
        sampled = self.cohort.sample(order)
        step = await self.node.compute(RunStrategy(start=(self.weights, sampled)))
        while step.clients:
            attempt = FederatedRound(
                self.cohort, self.make_order(), step.weights, self.job.round_deadline_s, sampled
            )
            attempt.narrow(step.clients)
            if any(earlier.has_timed_out for earlier in attempts):
                attempt.quorum = 0  # a round waits out an outage only once
            attempts.append(attempt)
            await attempt.collect()
            step = await self.node.compute(RunStrategy(updates=attempt.weigh_updates()))

        asked = sorted({name for attempt in attempts for name in attempt.drawn})
        clients = sorted({name for attempt in attempts for name in attempt.updates})
        left_out = {
            name: reason for attempt in attempts for name, reason in attempt.left_out.items()
        }
        require_quorum(len(clients), self.cohort.count_quorum(len(asked)), left_out)
        metrics = chain_metrics([attempt.measure() for attempt in attempts if attempt.updates])
        metrics["loss"] = fmean(
            update.header.metrics["loss"]
            for attempt in attempts
            for update in attempt.updates.values()
        )
        return step.weights, self.make_record(clients, asked, metrics, left_out=left_out)
