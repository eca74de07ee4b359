"""Starting and stopping jobs on a node."""

from __future__ import annotations

from drlctl.runtime.core.events import Received
from drlctl.runtime.messages import FitStart, FitStop, Message
from drlctl.runtime.training.common.tasks import Forget, Prepare, Prepared
from drlctl.runtime.transport.codecs.payload import Payload
from tests.support.training.cluster import Cluster, flat_cluster, job


def received(message: Message) -> Received:
    return Received(
        source="down", peer=b"user", message=message, payload=Payload(), num_bytes=0, at_s=0.0
    )


def test_what_was_prepared_for_a_stopped_start_is_no_reply_to_the_next_one() -> None:
    """Two starts have the same job name.

    The first fails when it is stopped, and the second gets only its own result.
    """
    cluster: Cluster = flat_cluster(job())
    node = cluster.nodes["device-0"]
    part, told = node.part, []
    for request_id in (1, 2):
        out = part.on_message(
            received(FitStart(request_id=request_id, job=cluster.job, role="client", client=0))
        )
        (task,) = [item for item in out if isinstance(item, Prepare)]
        told.append(task.number)
        if request_id == 1:
            stopped = part.on_message(received(FitStop(request_id=9, job=cluster.job.name)))
            assert any(isinstance(item, Forget) for item in stopped)
            assert len(stopped) == 3  # whoever asked for the start is told too

    assert told[0] != told[1]
    assert part.on_done(Prepared(number=told[0], error="no such network"), 0.0) == []
    assert part.job == cluster.job.name
    assert part.on_done(Prepared(number=told[1], num_examples=3, num_parameters=2), 0.0) != []
