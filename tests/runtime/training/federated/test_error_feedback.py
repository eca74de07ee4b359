"""Compressor state follows the updates that were sent, at clients and at edges.

Unsent updates do not change it.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.runtime.messages import Contribution, FitJob, UpdateHeader
from drlctl.runtime.training.federated.server_trainer import ServerTrainer
from drlctl.runtime.training.federated.tasks import Decode, Encode, LocalSteps
from drlctl.runtime.training.federated.update_codec import (
    EncodedUpdate,
    UpdateCodec,
    derive_codec_seed,
)
from tests.support.training.cluster import flat_cluster, job
from tests.support.training.facts import make_prepare
from tests.support.training.wires import make_job


def read(exchange: UpdateCodec, written: EncodedUpdate) -> np.ndarray:
    """The decoded update."""
    header = UpdateHeader(client="a", round=1, num_examples=1)
    contribution = Contribution(header=header, parameters=written.parameters)
    update = exchange.read(Decode(contribution=contribution, payload=written.payload)).update
    assert update is not None
    return update.delta


def test_the_error_of_an_update_that_stayed_is_not_remembered() -> None:
    """One of three values is sent: 4 of (4, 3, 0).

    The next update is not sent, so 3 is still left when (0, 0, 1) is added.
    """
    exchange = UpdateCodec(job(compressor="topk1+ef"), 3, 3, 1)
    first = exchange.write(np.array([4, 3, 0], np.float32), None, number=1, sent_round=-1)
    second = exchange.write(np.array([0, 3, 0], np.float32), None, number=2, sent_round=1)
    third = exchange.write(np.array([0, 0, 1], np.float32), None, number=3, sent_round=1)
    fourth = exchange.write(np.array([0, 0, 0], np.float32), None, number=4, sent_round=3)
    assert [read(exchange, one).tolist() for one in (first, second, third, fourth)] == [
        [4, 0, 0],
        [0, 6, 0],
        [0, 3, 0],
        [0, 0, 1],
    ]


@pytest.mark.parametrize(("name", "upstream"), [("device-0", "edge-0"), ("edge-0", "cloud")])
def test_a_node_says_which_update_left(name: str, upstream: str) -> None:
    """The upstream node is unreachable when the second update is ready."""
    cluster = flat_cluster(
        job(architecture="hierarchical", compressor="topk1+ef", rounds=4, round_deadline_s=1.0)
    )
    node, seen = cluster.nodes[name], []
    compute = node.compute

    def watch(task: object) -> object:
        if isinstance(task, LocalSteps | Encode):
            seen.append((getattr(task, "order", task).round, task.sent_round))
            cluster.nodes[upstream].alive = len(seen) != 2
            cluster.at(cluster.now_s, lambda: setattr(cluster.nodes[upstream], "alive", True))
        return compute(task)

    node.compute = watch
    cluster.start()
    cluster.run()
    rounds, sent = zip(*seen, strict=True)
    assert sent[:4] == (-1, rounds[0], -1, rounds[2])


def edge(given: FitJob, name: str) -> ServerTrainer:
    """An edge's trainer for the job."""
    return ServerTrainer(
        make_prepare(job=given, role="aggregator", node=name, client=-1, slowdown=1.0)
    )


def sent_up(trainer: ServerTrainer, number: int) -> list[bytes]:
    """Frames of an edge's update, from the same device update for all edges."""
    size = trainer.prepared.num_parameters
    weights = np.random.default_rng(number).normal(size=size).astype(np.float32)
    task = Encode(
        weights=weights, start=np.zeros(size, np.float32), round=number, sent_round=number - 1
    )
    return [bytes(frame) for frame in trainer.encode(task).payload.frames]


def test_an_edge_goes_on_with_its_memory_after_a_restart(tmp_path: Path) -> None:
    """The second update of a restarted edge is the same as without the restart."""
    given = make_job("hierarchical", 2, compressor="topk10+ef", folder=str(tmp_path))

    undisturbed = edge(given, "edge")
    first = sent_up(undisturbed, 1)
    restarted = edge(given, "edge")
    assert sent_up(restarted, 2) == sent_up(undisturbed, 2) != first


def test_edges_draw_their_own_indices() -> None:
    """Two edges and a client select different elements of the same update."""
    given = make_job("hierarchical", 2, compressor="randomk10")
    assert len({tuple(sent_up(edge(given, name), 1)) for name in ("edge-0", "edge-1")}) == 2
    prepared = [
        make_prepare(
            job=given,
            role="aggregator" if client < 0 else "client",
            node=name,
            client=client,
            slowdown=1.0,
        )
        for name, client in (("edge-0", -1), ("edge-1", -1), ("device-0", 0), ("device-1", 1))
    ]
    assert len({derive_codec_seed(each) for each in prepared}) == 4
