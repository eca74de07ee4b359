"""Tests of what a node tells its training job about the requests."""

from __future__ import annotations

from unittest.mock import MagicMock

from drlctl.runtime.messages import Outcome
from drlctl.runtime.node.features.training import Training
from drlctl.runtime.training.federated.client import FederatedClient


def test_the_serving_latency_is_that_of_responses() -> None:
    """An expired request ends at its deadline, which is no latency."""
    client = FederatedClient(MagicMock())
    training = Training(MagicMock(role=client))
    training.on_outcome(MagicMock(), Outcome(request_id=0, status="ok", latency_s=0.1), MagicMock())
    training.on_outcome(
        MagicMock(), Outcome(request_id=1, status="expired", latency_s=0.3), MagicMock()
    )
    assert list(client.latencies_s) == [0.1]
