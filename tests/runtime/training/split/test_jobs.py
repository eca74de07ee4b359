"""Split learning with real state machines and trainers: equivalent to training whole networks, also
with lost or repeated messages.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Failure, FitJob, LocalSpec, Message, RoundRecord, SplitStep
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.local import LocalTrainer
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.data.job import load_job_data
from tests.support.training.wires import Fate, Wires, make_job, wires

pytestmark = pytest.mark.slow


def trained(
    job: FitJob, fate: Fate = lambda source, target, message: 1
) -> tuple[Wires, tuple[RoundRecord, ...]]:
    """Nodes and records of a finished job."""
    with wires(job, fate) as nodes:
        report = nodes.run()
        assert report.phase == "done", report.message
        return nodes, report.records


def alone(job: FitJob) -> np.ndarray:
    """Weights float32 [P] after the same number of steps of a whole network on the first client's
    examples.
    """
    network = make_job_network(job)
    local = LocalTrainer(network, load_job_data(job).part(0), job.local)
    local.run(flat.to_vector(network), job.rounds * job.tau.tau)
    return flat.to_vector(network)


@pytest.mark.parametrize("labels_stay", [False, True])
@pytest.mark.parametrize("cut", [1, 2])
def test_one_client_learns_as_with_a_whole_network(cut: int, *, labels_stay: bool) -> None:
    """Six steps in two rounds, with momentum, batch normalisation, and an exit on each side of the
    first cut.
    """
    job = make_job("split", cut=cut, labels_stay=labels_stay)
    np.testing.assert_allclose(trained(job)[0].weights, alone(job), atol=1e-5)


def test_several_clients_learn_as_in_federated_averaging() -> None:
    """SplitFedV1 is equivalent to FedAvg: both give the same weights, losses and steps."""
    split, federated = (make_job(name, num_clients=2) for name in ("split", "federated"))
    (ours, records), (theirs, others) = trained(split), trained(federated)
    np.testing.assert_allclose(ours.weights, theirs.weights, atol=1e-5)
    assert [record.loss for record in records] == pytest.approx(
        [record.loss for record in others], abs=1e-5
    )


@pytest.mark.parametrize("name", ["device-0", "edge"])
def test_a_node_that_dies_in_the_middle_begins_the_round_again(name: str) -> None:
    """It is killed in the second step of the first round.

    After its restart, no step is missing or counted twice.
    """
    job = make_job("split")
    with wires(job) as nodes:
        nodes.run(
            lambda nodes: any(
                isinstance(sent, SplitStep) and sent.step == 1 for _, _, sent in nodes.delivered
            )
        )
        nodes.restart(name)
        assert nodes.run().phase == "done"
        np.testing.assert_allclose(nodes.weights, alone(job), atol=1e-5)


def test_a_device_that_falls_silent_fails_its_round_with_a_reason() -> None:
    """The split server waits for its retries, and reports the device and the missing message."""

    def fate(source: str, target: str, message: Message) -> int:
        return (
            0
            if isinstance(message, SplitStep) and source == "device-0" and message.step == 1
            else 1
        )

    with wires(make_job("split", max_failed_rounds=1), fate) as nodes:
        report = nodes.run()
    assert report.phase == "failed"
    assert "device-0: no activations of step 2" in report.message


def test_labels_are_counted_where_they_leave() -> None:
    """Eight bytes per label, 32 labels in each of three steps.

    In the U-shaped split no labels leave, and each step takes two more
    messages.
    """
    for labels_stay, raw_bytes in [(False, 3 * 32 * 8), (True, 0)]:
        nodes, records = trained(make_job("split", labels_stay=labels_stay))
        assert records[0].raw_bytes == raw_bytes
        legs = [
            sent.leg
            for source, _, sent in nodes.delivered
            if isinstance(sent, SplitStep) and source == "device-0"
        ]
        assert legs.count("activations") == 6
        assert legs.count("logit_gradients") == (6 if labels_stay else 0)


def test_bytes_are_those_of_the_frames() -> None:
    """The uplink carries activations, logits and the client's part of the weights; the WAN carries
    whole weights and updates.
    """
    job = make_job("split")
    nodes, (record, _) = trained(job)
    side = load_job_data(job).train.images.shape[-1] // 2
    activations = 4 * 32 * (4 * side * side + 10)
    assert 3 * activations < record.up_bytes[0] < 3 * activations + 8000
    assert 3 * activations < record.down_bytes[0] < 3 * activations + 8000
    whole = 4 * len(nodes.weights)
    assert whole < record.up_bytes[1] < whole + 1000
    assert whole < record.down_bytes[1] < whole + 1000


def test_a_job_goes_on_where_it_was_left(tmp_path: Path) -> None:
    """All nodes restart after the first of two rounds, with the same velocities and order of
    examples.
    """
    job = make_job("split", folder=str(tmp_path))
    trained(msgspec.structs.replace(job, rounds=1))
    with wires(job) as nodes:
        assert [record.round for record in nodes.report().records] == [1]
        assert nodes.run().phase == "done"
        np.testing.assert_allclose(nodes.weights, alone(job), atol=1e-5)


def test_jobs_that_cannot_be_split_are_refused() -> None:
    """An invalid cut, and settings that apply only to whole updates."""
    with wires(make_job("split", cut=3)) as nodes:
        assert (
            sum(
                isinstance(reply, Failure) and "cut must be in 1..2" in reply.message
                for reply in nodes.replies
            )
            == 2
        )

    base = msgspec.to_builtins(make_job("split"))
    changes = [
        {"cut": 0},
        {"compressor": "qsgd8"},
        {"tau": {"rule": "adaptive"}},
        {"local": msgspec.to_builtins(LocalSpec(proximal=0.1))},
    ]
    for change in changes:
        with pytest.raises((msgspec.ValidationError, InvalidInput)):
            msgspec.convert(base | change, FitJob)
