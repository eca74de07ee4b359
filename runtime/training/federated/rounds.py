"""One round of federated learning, from top to bottom.

The server runs it, and so does each edge of a hierarchical job.

    1. `Cohort.sample`   draws the round's clients
    2. `collect`         sends each the weights; it takes tau local steps, and replies with its
                         update, which is decoded and checked
    3. `aggregate`       combines the updates into new weights, if they are a quorum; otherwise it
                         raises RoundFailed

`JobLoop` (common/loop.py), or the edge, repeats a failed round with a new `FederatedRound`.
`node.clients` names all clients of the job here, and `node.members` has those that have joined.

By default, `collect` waits for all clients or the deadline. With `stragglers`, it does without the
s slowest of n clients:

    leave_out   It ends at n - s updates. The data of the others are missing in this round.
    coded       It ends at n - s updates too. Each client holds s + 1 parts of the data and sends
                one combination of their updates, so any n - s replies give the exact sum.
    backup      Each client holds the data of the next s clients too. When it has replied, it is
                asked for their updates if these are still missing. The round ends with one update
                for each part, whoever has computed it.

In a job on the clients' own data, a quorum does not wait for clients that are offline or have
stalled (common/reply_times.py).

A straggler stops training at the deadline or at its next call, and a late update is refused.
`node.call` hides lost and repeated messages.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import RoundFailed
from drlctl.runtime.messages import MIN_HIDDEN, Contribution, Round, Scores
from drlctl.runtime.training.aggregation.update import (
    Update,
    cap_claimed_examples,
    find_defect,
    has_sound_metrics,
    pool_metrics,
)
from drlctl.runtime.training.common.calls import STALLED, JobNode, Parcel
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.federated.sampling import count_drawn, sample_uniformly
from drlctl.runtime.training.federated.scores import (
    add_device_scores,
    add_edge_scores,
    unpack_counts,
)
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated, Decode
from drlctl.runtime.training.transfer.base_model import hash_vector
from drlctl.runtime.transport.codecs.payload import Payload


class Cohort:
    """The clients of a server or an edge, over all rounds."""

    def __init__(self, node: JobNode, *, has_edges: bool = False) -> None:
        self.node = node
        self.has_edges = has_edges
        """Whether the clients are edges that aggregate, and not devices."""
        self.base: np.ndarray | None = None
        """The frozen weights of transfer learning. Only clients that lack them get them."""
        self._num_wanted = count_drawn(node.job.sample_fraction, len(node.clients))
        self._attempts = Counter[int]()
        self.quorum = self.count_quorum(self._num_wanted)

    def set_base(self, base: np.ndarray) -> None:
        """Keep the frozen weights, float32 [F]."""
        self.base = base
        self.node.base_digest = hash_vector(base)

    def list_candidates(self) -> list[str]:
        """The joined clients. A sample avoids offline and stalled devices, as far as it can."""
        node = self.node
        if not node.job.data.is_own:
            return list(node.members)

        responsive = [name for name in node.members if node.is_responsive(name)]
        others = [name for name in node.members if not node.is_responsive(name)]
        num_lacking = max(0, self._num_wanted - len(responsive))
        return responsive + others[:num_lacking]

    def sample(self, order: Round) -> Sequence[str]:
        """Draw from the candidates, anew for each attempt.

        A round that only evaluates goes to all.
        """
        job = self.node.job
        joined = self.list_candidates() if order.trains else list(self.node.members)
        self._attempts[order.num_rounds] += 1
        # Every node has the job's seed, but differential privacy assumes that the sample is secret.
        seed = (
            None if job.privacy else [job.seed, order.num_rounds, self._attempts[order.num_rounds]]
        )
        count = min(self._num_wanted, len(joined)) if order.trains else len(joined)
        return sample_uniformly(joined, count, np.random.default_rng(seed))

    def count_quorum(self, num_drawn: int) -> int:
        """The fewest updates with which a round succeeds."""
        job = self.node.job
        if job.stragglers and job.stragglers.rule == "coded":
            return job.stragglers.count_needed(len(self.node.clients))
        least = max(MIN_HIDDEN, num_drawn // 2 + 1) if job.secure_aggregation else 1
        return max(least, math.ceil(job.quorum_fraction * num_drawn))


class FederatedRound:
    """One attempt at a round, from weights float32 [P]."""

    def __init__(
        self,
        cohort: Cohort,
        order: Round,
        weights: np.ndarray,
        within_s: float,
        drawn: Sequence[str] = (),
    ) -> None:
        node = cohort.node
        self.node = node
        self.order = order
        self.drawn = drawn or cohort.sample(order)
        self.quorum = cohort.count_quorum(len(self.drawn))
        self.updates: dict[str, Update] = {}
        """The accepted updates by the owner of their data, in the order of arrival."""
        self.left_out = {
            name: "it has not joined" for name in node.clients if name not in node.members
        }
        """Client -> why it has no update, unless it was just silent."""
        self.scores = Scores()
        """The scores of the round's weights on the clients' held-out examples, if requested."""
        self.counts: dict[str, np.ndarray] = {}
        """Device -> its outcomes for each class, int64 [C, 4], if the order compares versions."""
        self._replied_edges: set[str] = set()
        self._cohort = cohort
        self._weights = weights
        self._sampled = len(self.drawn) / len(cohort.list_candidates())
        self._began_at_s = self._ended_at_s = node.now_s
        self._until_s = node.now_s + within_s

    def narrow(self, clients: Sequence[str]) -> None:
        """Call only these clients, as one step of a custom strategy.

        The others count towards the quorum while they are online.
        """
        self.drawn = clients

    @property
    def has_timed_out(self) -> bool:
        """Whether `collect` lasted until the deadline."""
        return self._ended_at_s >= self._until_s

    def list_unscored(self) -> list[str]:
        """The devices, and whole edges, that have sent no outcomes in a comparison of versions."""
        names = {*self.node.clients, *self.left_out}
        return sorted(names - self._replied_edges - self.scores.by_client.keys())

    async def collect(self) -> None:
        """Let the drawn clients train, and wait for enough updates."""
        await self._train(dict.fromkeys(self.drawn, self.order))

    async def aggregate(self) -> Aggregated:
        """Compute the new weights. Raises RoundFailed."""
        return await self.node.compute(self._plan_aggregation())

    async def _train(self, orders: Mapping[str, Round]) -> None:
        """Call all clients concurrently.

        Errors go into `left_out`, and pending calls are cancelled once `_is_enough`.
        """
        calls = {name: self._train_client(name, order) for name, order in orders.items()}
        await self.node.gather(calls, self.left_out, self._is_enough)
        self._ended_at_s = self.node.now_s
        self.left_out |= dict.fromkeys(self.node.list_stalled(self.drawn), STALLED)

    def _is_enough(self, pending: set[str]) -> bool:
        """Whether the round ends without the pending clients.

        It does if they are tolerated stragglers, are offline, or have stalled.
        """
        job = self.node.job
        if job.stragglers and len(self.updates) >= job.stragglers.count_needed(
            len(self.node.clients)
        ):
            return True

        # Only devices that bring their own data are expected to come and go.
        if not job.data.is_own:
            return False

        undrawn = self.node.members.keys() - self.drawn  # another attempt or step can call these
        num_possible = len(self.updates) + sum(map(self.node.is_responsive, undrawn))
        can_succeed = num_possible >= self.quorum or not self.order.trains
        return can_succeed and not any(map(self.node.is_responsive, pending))

    async def _train_client(self, name: str, order: Round) -> None:
        """Fetch a client's own update, and then those for which it is a backup."""
        await self._fetch_update(name, name, order)
        clients = self.node.clients
        stragglers = self.node.job.stragglers
        if stragglers and stragglers.rule == "backup":
            for copy in range(1, stragglers.copies + 1):
                owner = clients[(clients.index(name) + copy) % len(clients)]
                if owner in self.drawn and owner not in self.updates:
                    await self._fetch_update(name, owner, replace(order, copy=copy))

    async def _fetch_update(self, name: str, owner: str, order: Round) -> None:
        node = self.node
        member = node.members[name]
        base = self._cohort.base

        def pack_order() -> Parcel:
            if order.copy:  # the client still has the weights
                return Parcel(order)
            if base is None or member.joined.base == node.base_digest:
                return Parcel(order, pack_weights([self._weights]))
            return Parcel(order, pack_weights([self._weights, base]))

        reply, payload = await node.call(name, pack_order, Contribution, self._until_s)
        member.joined = replace(member.joined, base=node.base_digest)
        if self._cohort.has_edges:
            self._read_edge_reports(name, reply, payload)
        else:
            self._read_device_scores(name, reply.scores)
        if reply.header:
            update = await self._decode(reply, payload)
            metrics = update.header.metrics
            metrics["transfer_s"] = metrics.get("transfer_s", 0.0) + member.transfer_s
            self.updates.setdefault(owner, update)

    def _read_edge_reports(self, name: str, reply: Contribution, payload: Payload) -> None:
        data = self.node.job.data
        self._replied_edges.add(name)
        add_edge_scores(self.scores, reply.scores, data)
        if reply.scores and self.order.scoring == "compare":
            self.counts = unpack_counts(payload, reply.scores, data) | self.counts
        if len(self.left_out) + len(reply.left_out) <= data.num_clients:
            self.left_out.update(reply.left_out)

    def _read_device_scores(self, name: str, scores: Scores | None) -> None:
        job = self.node.job
        add_device_scores(self.scores, scores, job, name)
        if scores and name in self.scores.by_client and not job.secure_aggregation:
            self.counts[name] = np.array(scores.by_class, np.int64)

    async def _decode(self, reply: Contribution, payload: Payload) -> Update:
        """Decompress and check an update.

        One that has arrived in time counts, however long this takes. Raises RoundFailed.
        """
        try:
            update = (await self.node.compute(Decode(contribution=reply, payload=payload))).update
            if not has_sound_metrics(update.header.metrics):
                raise RoundFailed("its loss or measurements are impossible")
            if not self.node.job.secure_aggregation and (
                defect := find_defect(update.delta, self._weights.size)
            ):
                raise RoundFailed(defect)
        except RoundFailed as exc:
            self.node.refused["invalid"] += 1
            raise RoundFailed(f"its update is refused: {exc}") from exc
        return update if self.order.compare else replace(update, estimate=None)

    def weigh_updates(self) -> tuple[Update, ...]:
        """The updates, sorted by name.

        Their headers get the names that were called, and credible numbers of examples and steps.
        """
        job = self.node.job
        tau = self.order.tau
        claims = {name: update.header.num_examples for name, update in self.updates.items()}
        counts = cap_claimed_examples(claims, job.max_claim)
        weighed = []
        for name, update in sorted(self.updates.items()):
            num_steps = (
                tau * job.edge_rounds
                if self._cohort.has_edges
                else job.local.count_steps(tau, counts[name], self.order.length)
            )
            header = replace(
                update.header, client=name, num_examples=counts[name], num_local_steps=num_steps
            )
            weighed.append(replace(update, header=header))
        return tuple(weighed)

    def _plan_aggregation(self) -> Aggregate:
        require_quorum(len(self.updates), self.quorum, self.left_out)
        code_rows = tuple(map(self.node.clients.index, sorted(self.updates)))
        return Aggregate(
            weights=self._weights,
            updates=self.weigh_updates(),
            sampled=self._sampled,
            code_rows=code_rows,
        )

    def measure(self) -> dict[str, float]:
        """The metrics of a round with updates.

        Compute and transfer times are those of the last client to reply, within the round's.
        """
        *_, slowest = self.updates.values()
        metrics = pool_metrics(
            [update.header for update in self.weigh_updates()],
            has_traffic=self.node.job.architecture != "federated",
        )
        rest_s = metrics["lasted_s"] = self._ended_at_s - self._began_at_s
        for name in ("compute_s", "transfer_s"):
            metrics[name] = min(slowest.header.metrics.get(name, 0.0), rest_s)
            rest_s -= metrics[name]
        return metrics


def require_quorum(num_updates: int, quorum: int, left_out: Mapping[str, str]) -> None:
    """Raise RoundFailed with the clients' reasons, if there are too few updates."""
    if num_updates < quorum:
        raise RoundFailed(
            "; ".join(
                [
                    f"no quorum: expected {quorum} updates in time, got {num_updates}",
                    *map(": ".join, left_out.items()),
                ]
            )
        )
