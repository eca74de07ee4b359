"""The peer in gossip learning.

It takes local steps, sends its model with half its gossip weight to a peer, and averages what it
receives.

A gossip weight is one number: how much a model counts when a peer averages it. `GossipState` has
it, and the model as `vector`. No peer waits for another, so all its rounds answer one call of the
observer. The reply has the last state; earlier ones may be lost. In a `local` job, each peer trains
alone and only reports to the observer.

Source: Blot et al., "Gossip training for deep learning", 2016, algorithm 1 (GoSGD); on a ring, each
peer sends to the next one.
"""

from __future__ import annotations

from collections import defaultdict, deque

import numpy as np

from drlctl.runtime.core.events import Received
from drlctl.runtime.errors import RoundFailed
from drlctl.runtime.messages import Gossip, PeerState, Round, UpdateHeader
from drlctl.runtime.training.aggregation.update import read_vector
from drlctl.runtime.training.common.calls import Invocation, JobNode, Parcel
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.gossip.sum_weight import (
    GossipState,
    can_send,
    pick_random_peer,
    pick_ring_peer,
    send_half,
    start_gossip,
)
from drlctl.runtime.training.gossip.tasks import GossipSteps

MAX_WAITING = 64
"""Messages queued for averaging.

Beyond this, a slow peer drops the oldest ones, which loses weight and is counted.
"""


class GossipPeer:
    """A peer of one job. `node.clients` has the names of all peers, with this one."""

    def __init__(self, node: JobNode) -> None:
        self._node = node
        self._index = node.clients.index(node.ports.name)
        self._rng = np.random.default_rng([node.job.seed, self._index])
        self._waiting: deque[GossipState] = deque(maxlen=MAX_WAITING)
        self._metrics = defaultdict[str, float](float)
        """Measurements since the last report."""
        self._transfer = -1
        """Id of the last gossip that was sent."""
        node.handlers[Round] = self._train
        node.listener = self._listen
        node.on_undelivered = self._count_undelivered

    async def _train(self, order: Round, call: Invocation) -> Parcel:
        node = self._node
        job = node.job
        if (vector := read_vector(call.payload, node.prepared.num_parameters)) is None:
            raise RoundFailed("the received weights do not fit this network")

        state = start_gossip(vector, len(node.clients))
        number = order.num_rounds
        while True:
            number += 1
            task = GossipSteps(
                round=number, tau=order.tau, state=state, incoming=tuple(self._waiting)
            )
            self._waiting.clear()
            done = await node.compute(task)

            # Reports to the observer are measurements, and no cost of the job.
            node.ports.radio_joules = 0.0
            state = self._send_half(done.state)
            self._metrics["compute_s"] += done.compute_s
            self._metrics["joules"] += node.ports.take_joules(done.compute_s)
            if number >= job.rounds:
                return self._report(number, state, done.loss)
            if number % job.evaluate_every == 0:
                node.ports.up(*self._report(number, state, done.loss), node.now_s)

    def _send_half(self, state: GossipState) -> GossipState:
        """Gossip to one peer, and return the state that stays here."""
        node = self._node
        count = len(node.clients)
        if count < 2 or not can_send(state):
            return state

        target = (
            pick_ring_peer(self._index, count)
            if node.job.peers == "ring"
            else pick_random_peer(self._index, count, self._rng)
        )
        kept, half = send_half(state)
        message = Gossip(
            job=node.job.name,
            client=node.ports.name,
            target=node.clients[target],
            weight=half.weight,
        )
        if (sent := node.ports.up(message, pack_weights([half.vector]), node.now_s)) is None:
            return state

        self._transfer = sent.request_id
        self._metrics["uplink_up_bytes"] += sent.num_bytes
        self._metrics["transfer_s"] += sent.sending_s
        return kept

    def _report(self, number: int, state: GossipState, loss: float) -> Parcel:
        node = self._node
        name = node.ports.name
        header = UpdateHeader(
            client=name,
            round=number,
            num_examples=node.prepared.num_examples,
            metrics={**self._metrics, "loss": loss},
        )
        self._metrics.clear()
        return Parcel(
            PeerState(job=node.job.name, client=name, weight=state.weight, header=header),
            pack_weights([state.vector]),
        )

    def _listen(self, event: Received) -> None:
        if event.source != "up" or self._node.job.architecture == "local":
            return
        self._metrics["uplink_down_bytes"] += event.num_bytes
        if isinstance(event.message, Gossip):
            vector = read_vector(event.payload, self._node.prepared.num_parameters)
            self._metrics["dropped"] += vector is None or len(self._waiting) == MAX_WAITING
            if vector is not None:
                self._waiting.append(GossipState(weight=event.message.weight, vector=vector))

    def _count_undelivered(self, transfer: int) -> None:
        """The gossip weight of such a message is lost, but the peers still average correctly."""
        self._metrics["dropped"] += transfer == self._transfer
