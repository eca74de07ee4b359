"""The edge in hierarchical federated learning.

It answers each round of the cloud with `edge_rounds` rounds of its own devices.

The time until the cloud's deadline is divided among the remaining steps, so that a silent device
does not make the edge miss it.

Source: Liu et al., "Client-Edge-Cloud Hierarchical Federated Learning", ICC 2020, algorithm 1
(HierFAVG).
"""

from __future__ import annotations

from functools import partial

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import RoundFailed
from drlctl.runtime.messages import Contribution, Round, UpdateHeader
from drlctl.runtime.training.aggregation.update import MAX_MEASURED, chain_metrics, read_vectors
from drlctl.runtime.training.common.calls import HEARTBEAT_S, SILENT, Invocation, JobNode, Parcel
from drlctl.runtime.training.common.coroutines import wait_until
from drlctl.runtime.training.common.loop import shorten_reasons
from drlctl.runtime.training.federated.rounds import Cohort, FederatedRound
from drlctl.runtime.training.federated.scores import pack_counts
from drlctl.runtime.training.federated.tasks import Encode

ATTEMPTS_PER_ROUND = 1 << 20
"""Range of edge round numbers within each cloud round."""


async def run_edge(node: JobNode) -> None:
    """Join the cloud once a quorum of devices has joined, and the others have had a moment to."""
    cohort = Cohort(node)
    node.answers_for = ()
    await wait_until(lambda: len(node.members) >= cohort.quorum)
    await wait_until(lambda: len(node.members) == len(node.clients), node.now_s + HEARTBEAT_S)
    node.answers_for = (node.ports.name,)
    node.handlers[Round] = partial(_run_edge_rounds, cohort)
    await node.send_heartbeats(1)  # each update has the number of its examples


async def _run_edge_rounds(cohort: Cohort, order: Round, call: Invocation) -> Parcel:
    node = cohort.node
    job = node.job
    first = weights = _read_weights(cohort, call)
    measured: list[dict[str, float]] = []
    left_out: dict[str, str] = {}
    num_failed = 0
    node.reset_counters()
    while len(measured) < job.edge_rounds:
        number = order.round * ATTEMPTS_PER_ROUND + len(measured) + num_failed
        # Devices score only the cloud's weights.
        inner = replace(order, round=number, scoring="no" if measured else order.scoring)
        num_shares = job.edge_rounds - len(measured) + 1  # one for the reply to the cloud
        attempt = FederatedRound(cohort, inner, weights, (call.until_s - node.now_s) / num_shares)
        await attempt.collect()
        if not measured:
            scores = attempt.scores
        if order.scoring == "compare":
            unscored = dict.fromkeys(attempt.list_unscored(), "")
            reply = Contribution(scores=scores, left_out=unscored)
            return Parcel(reply, pack_counts(attempt.counts))
        if not order.trains:
            return Parcel(Contribution(scores=scores))

        try:
            weights = (await attempt.aggregate()).weights
        except RoundFailed as exc:
            num_failed += 1
            if num_failed == job.max_failed_rounds:
                raise RoundFailed(f"{num_failed} rounds of its devices failed: {exc}") from exc
        else:
            measured.append(attempt.measure())
            silent = {name: SILENT for name in attempt.drawn if name not in attempt.updates}
            left_out |= silent | attempt.left_out

    num_examples = sum(update.header.num_examples for update in attempt.weigh_updates())
    header = UpdateHeader(
        client=call.client,
        round=order.round,
        num_examples=min(num_examples, int(MAX_MEASURED)),
        num_local_steps=order.tau * job.edge_rounds,
        metrics=chain_metrics(measured)
        | {"uplink_up_bytes": node.up_bytes.total(), "uplink_down_bytes": node.down_bytes.total()},
    )
    done = await node.compute(
        Encode(weights=weights, start=first, round=order.round, sent_round=node.sent_round)
    )
    return Parcel(
        Contribution(
            header=header,
            parameters=done.parameters,
            scores=scores,
            left_out=shorten_reasons(left_out),
        ),
        done.payload,
    )


def _read_weights(cohort: Cohort, call: Invocation) -> np.ndarray:
    """The cloud's weights. Keeps the frozen ones if they come too. Raises RoundFailed."""
    vectors = read_vectors(call.payload)
    if not vectors or vectors[0].size != cohort.node.prepared.num_parameters:
        raise RoundFailed("the received weights do not fit this network")
    if len(vectors) > 1:
        cohort.set_base(vectors[1])
    if cohort.node.job.clients_need_base and cohort.base is None:
        raise RoundFailed(
            "the edge has not received the pretrained network yet; the next round includes it"
        )
    return vectors[0]
