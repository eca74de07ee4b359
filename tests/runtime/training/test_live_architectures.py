"""Centralised, split, transfer and local jobs on real processes, compared with the same steps in
one process.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest
from safetensors.numpy import load_file

from drlctl.runtime.messages import DataSpec, FitJob, FitReport, LocalSpec, NetworkSpec, TauSpec
from drlctl.runtime.node.launch import RunningNodes
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.local import LocalTrainer
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.data.job import load_job_data
from tests.support.training.facts import add_facts, draw_first_weights
from tests.support.training.live import open_session

pytestmark = [pytest.mark.live, pytest.mark.long, pytest.mark.xdist_group("training nodes")]

JOB = FitJob(
    name="live",
    network=NetworkSpec(
        factory="drlctl.runtime.models.networks.digits:digits_cnn",
        arguments={"stages": [[[4, 2]], [[6, 2]]], "exits": [[2, 0]]},
    ),
    data=DataSpec(num_clients=1),
    rounds=3,
    local=LocalSpec(learning_rate=0.05, momentum=0.9),
    tau=TauSpec(tau=3),
)


def run(cluster: RunningNodes, job: FitJob) -> FitReport:
    """Run the job to its end."""
    with open_session(cluster, job) as session:
        session.start()
        return session.run(timeout_s=60.0)


def check_weights(job: FitJob, state_dir: Path) -> None:
    """Compare the server's saved weights with those of the same number of steps in this process."""
    job = add_facts(job)
    network = make_job_network(job)
    LocalTrainer(network, load_job_data(job).part(0), job.local).run(
        flat.to_vector(network), job.rounds * job.tau.tau
    )
    (path,) = (state_dir / job.folder / "cloud").glob("*.state.safetensors")
    np.testing.assert_allclose(load_file(path)["weights"], flat.to_vector(network), atol=1e-5)


def test_split_training_is_training(cluster: RunningNodes, state_dir: Path) -> None:
    """Nine steps give the weights of one whole network.

    Labels are counted, and activations cross only the uplink.
    """
    job = msgspec.structs.replace(JOB, architecture="split", cut=1, folder="split")
    report = run(cluster, job)
    check_weights(job, state_dir)
    assert [record.round for record in report.records] == [1, 2, 3]
    for record in report.records:
        assert record.clients == ("device",)
        assert record.raw_bytes == 3 * 32 * 8
        assert record.up_bytes[0] > record.up_bytes[1] > 0
        assert min(record.compute_s, record.transfer_s, record.device_joules) > 0
        assert record.accuracy is not None


def test_a_frozen_base_crosses_the_links_once(cluster: RunningNodes, state_dir: Path) -> None:
    """Later rounds send fewer bytes than the whole network, in both directions."""
    data = DataSpec(num_clients=1, examples_per_client=64)
    network = NetworkSpec(arguments={"width": 0.5})
    job = msgspec.structs.replace(JOB, frozen_layers=2, data=data, network=network, folder="base")
    report = run(cluster, job)
    first, second, third = report.records
    whole = sum(part.nbytes for part in draw_first_weights(add_facts(job)))
    assert first.down_bytes[0] > whole > second.down_bytes[0] == third.down_bytes[0]
    assert first.up_bytes[0] < whole
    assert [
        path.parent.name for path in sorted((state_dir / "base").glob("*/base.safetensors"))
    ] == ["device"]


def test_centralised_training_is_training(cluster: RunningNodes, state_dir: Path) -> None:
    """All examples are uploaded once, before the first round.

    The steps equal those of one trainer.
    """
    job = msgspec.structs.replace(JOB, architecture="centralised", folder="centralised")
    report = run(cluster, job)
    check_weights(job, state_dir)
    examples = load_job_data(add_facts(job)).part(0)
    assert [record.raw_bytes for record in report.records] == [
        examples.images.nbytes + examples.labels.nbytes,
        0,
        0,
    ]
    assert report.records[0].up_bytes[0] > report.records[0].raw_bytes
    assert report.records[0].device_joules + report.records[1].device_joules > 0
    assert report.records[0].transfer_s > 0
    assert all(record.accuracy is not None for record in report.records)


def test_a_job_ends_that_tells_of_every_other_round(cluster: RunningNodes) -> None:
    """An observer writes records only of evaluated rounds."""
    report = run(cluster, msgspec.structs.replace(JOB, architecture="local", evaluate_every=2))
    assert (report.phase, report.round, [record.round for record in report.records]) == (
        "done",
        3,
        [2, 3],
    )
