"""The client in federated learning.

In each round, it takes local steps on its own data, and replies with the update.
"""

from __future__ import annotations

from collections import deque

import numpy as np

from drlctl.runtime.messages import Round
from drlctl.runtime.training.common.calls import Invocation, JobNode, Parcel
from drlctl.runtime.training.federated.job_view import ClientJobView
from drlctl.runtime.training.federated.tasks import LocalSteps
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD

MAX_LATENCIES = 2000


class FederatedClient:
    """One client of one job."""

    def __init__(self, node: JobNode) -> None:
        self.job_view = ClientJobView()
        """Progress of the job, for decisions about requests on this node."""
        self.latencies_s: deque[float] = deque(maxlen=MAX_LATENCIES)
        """Of the inference requests that this device has served since its last update."""
        self._node = node
        self._weights = NO_PAYLOAD
        node.handlers[Round] = self._train

    async def _train(self, order: Round, call: Invocation) -> Parcel:
        node = self._node
        if not order.copy:
            self._weights = call.payload
            self.job_view.begin(order, node.now_s)

        done = await node.compute(
            LocalSteps(order=order, weights=self._weights, sent_round=node.sent_round)
        )
        self.job_view.advance(order.round, order.tau)
        node.base_digest = done.base_digest
        if header := done.contribution.header:
            header.metrics.update(
                compute_s=done.compute_s, joules=node.ports.take_joules(done.compute_s)
            )
            if self.latencies_s:
                header.metrics["serving_s"] = float(np.percentile(self.latencies_s, 95))
                self.latencies_s.clear()
        return Parcel(done.contribution, done.payload)
