"""Centralised training with real state machines and trainers: uploads, losses and restarts."""

from __future__ import annotations

import itertools
import sys
from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.messages import FitJob, Join, Message, Reply, Upload, Wanted
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.local import LocalTrainer
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.transport.frames import seal, unseal
from tests.support.training.wires import Wires, make_job, wires

pytestmark = pytest.mark.slow


def pooled(job: FitJob) -> Examples:
    """The examples of all clients, in their order."""
    data = load_job_data(job)
    parts = [data.part(client) for client in range(job.data.num_clients)]
    return Examples(
        images=np.concatenate([p.images for p in parts]),
        labels=np.concatenate([p.labels for p in parts]),
    )


def alone(job: FitJob) -> np.ndarray:
    """Weights float32 [P] after the same number of steps with a whole round's batch on all
    examples.
    """
    network = make_job_network(job)
    spec = msgspec.structs.replace(
        job.local, batch_size=job.local.batch_size * job.data.num_clients
    )
    LocalTrainer(network, pooled(job), spec).run(flat.to_vector(network), job.rounds * job.tau.tau)
    return flat.to_vector(network)


def uploads(nodes: Wires) -> list[int]:
    """First indices of the chunks that reached the server, from its only client."""
    at_cloud = [
        sent
        for *ends, sent in nodes.delivered
        if "cloud" in ends and isinstance(sent, Wanted | Upload)
    ]
    return [
        asked.first
        for asked, sent in itertools.pairwise(at_cloud)
        if isinstance(asked, Wanted) and isinstance(sent, Upload)
    ]


def test_the_root_learns_from_everybodys_examples() -> None:
    """The weights equal those of one trainer with all examples, and the first record counts the
    uploaded bytes.
    """
    job = make_job("centralised", num_clients=2)
    with wires(job) as nodes:
        report = nodes.run()
        np.testing.assert_allclose(nodes.weights, alone(job), atol=1e-6)

    examples = pooled(job)
    assert [record.raw_bytes for record in report.records] == [
        examples.images.nbytes + examples.labels.nbytes,
        0,
    ]
    assert report.records[0].up_bytes[0] > report.records[0].raw_bytes
    assert report.records[0].clients == ("device-0", "device-1")


def test_only_what_has_not_arrived_is_sent_again() -> None:
    """The second chunk is lost once. In the end, every chunk has arrived once and in order."""
    lost: list[Message] = []

    def fate(source: str, target: str, message: Message) -> int:
        if isinstance(message, Upload) and uploads(nodes) and not lost:
            lost.append(message)
            return 0
        return 1

    with wires(make_job("centralised"), fate) as nodes:
        assert nodes.run().phase == "done"
    segments = uploads(nodes)
    assert len(segments) > 1
    assert segments == sorted(set(segments))


@pytest.mark.parametrize("keeps", [True, False])
def test_a_root_that_dies_during_the_upload_goes_on_where_it_was(
    tmp_path: Path, *, keeps: bool
) -> None:
    """The server is killed after the first chunk.

    With a folder it requests the second one next, without a folder the first.
    """
    job = make_job("centralised", folder=str(tmp_path) if keeps else "")
    with wires(job) as nodes:
        nodes.run(lambda nodes: len(uploads(nodes)) == 1)
        nodes.restart("cloud")
        assert nodes.run().phase == "done"
        assert uploads(nodes).count(0) == (1 if keeps else 2)
        np.testing.assert_allclose(nodes.weights, alone(job), atol=1e-6)


def test_a_client_that_dies_during_the_upload_goes_on_where_it_was() -> None:
    """The server requests the missing examples from the restarted client."""
    with wires(make_job("centralised")) as nodes:
        nodes.run(lambda nodes: len(uploads(nodes)) == 1)
        nodes.restart("device-0")
        assert nodes.run().phase == "done"
        assert uploads(nodes).count(0) == 1


def test_a_job_goes_on_where_it_was_left(tmp_path: Path) -> None:
    """All nodes restart after the first of two rounds.

    Examples are not uploaded again, and velocities are restored.
    """
    job = make_job("centralised", folder=str(tmp_path))
    with wires(msgspec.structs.replace(job, rounds=1)) as nodes:
        nodes.run()
    with wires(job) as nodes:
        report = nodes.run()
        np.testing.assert_allclose(nodes.weights, alone(job), atol=1e-6)
    assert [record.round for record in report.records] == [1, 2]
    assert not uploads(nodes)


def test_a_client_that_keeps_changing_its_examples_does_not_postpone_training() -> None:
    def tamper(source: str, _: str, frames: list[bytes]) -> list[list[bytes]]:
        message, payload = unseal(frames)
        if source == "device-1" and isinstance(message, Join):
            message = msgspec.structs.replace(message, num_examples=10_000 + int(nodes.at_s))
        return [list(map(bytes, seal(message, payload)))]

    with wires(
        make_job("centralised", 2, join_deadline_s=5.0, round_deadline_s=5.0, step_deadline_s=1.0)
    ) as nodes:
        nodes.tamper = tamper
        report = nodes.run(lambda _: nodes.at_s > 20)
    assert [record.clients for record in report.records] == 2 * [("device-0",)]


def test_the_checkpoint_stays_readable_whatever_energy_a_client_reports(tmp_path: Path) -> None:
    def tamper(_: str, __: str, frames: list[bytes]) -> list[list[bytes]]:
        message, payload = unseal(frames)
        if isinstance(message, Reply):
            message = msgspec.structs.replace(message, body=Upload(joules=sys.float_info.max))
        return [list(map(bytes, seal(message, payload)))]

    with wires(make_job("centralised", folder=str(tmp_path))) as nodes:
        nodes.tamper = tamper
        nodes.run()
        nodes.restart("cloud")
        assert nodes.report().round == 2
