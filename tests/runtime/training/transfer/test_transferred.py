"""The pretrained network (base) at a job's nodes: trained at the server, loaded from an earlier job, and saved for restarts."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch

from drlctl.runtime.errors import DrlctlError, InvalidCheckpoint, InvalidConfig, InvalidInput, InvalidModel
from drlctl.runtime.messages import Contribution, DataSpec, DistilSpec, FitJob, LocalSpec, NetworkSpec, TauSpec, TransferSpec
from drlctl.runtime.models.networks.compact import compact_cnn
from drlctl.runtime.models.networks.pixels import PixelInput
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.common.tasks import Prepare, Save
from drlctl.runtime.training.federated.server_trainer import ServerTrainer
from drlctl.runtime.training.federated.tasks import Aggregate, Decode, Evaluate, LocalDone, LocalSteps
from drlctl.runtime.training.tau.control import TauState
from drlctl.runtime.training.trainers import Trainer, make_trainer
from drlctl.runtime.training.transfer.layers import layer_names, state_vector
from drlctl.runtime.training.transfer.pretraining import find_base
from drlctl.runtime.transport.codecs.payload import pack

BASE_DATA = DataSpec(classes=tuple("01234"), num_clients=1, partition="iid")
JOB = FitJob(
    network=NetworkSpec(arguments={"num_classes": 5, "width": 0.25}),
    data=DataSpec(num_clients=2, partition="iid", classes=tuple("56789"), examples_per_client=10),
    local=LocalSpec(learning_rate=0.05),
    tau=TauSpec(tau=3),
    transfer=TransferSpec(frozen=2, data=BASE_DATA, num_steps=4),
)


def coarse_cnn() -> torch.nn.Module:
    """The compact network on images with a sixteenth of the pixels, for faster steps."""
    return PixelInput(torch.nn.Sequential(torch.nn.AvgPool2d(4), *compact_cnn(num_classes=5, pixels=False).children()))


def with_transfer(**changes: object) -> FitJob:
    """The job with other transfer settings."""
    assert JOB.transfer is not None
    return msgspec.structs.replace(JOB, transfer=msgspec.structs.replace(JOB.transfer, **changes))


def trainer(job: FitJob, role: str = "root", client: int = -1) -> Trainer:
    """The trainer of one node."""
    return make_trainer(Prepare(job=job, role=role, node=role, client=client, slowdown=1.0), lambda *_: None)  # type: ignore[arg-type]


def steps(weights: np.ndarray, *base: np.ndarray) -> LocalSteps:
    """A task of three local steps."""
    return LocalSteps(job="fit", round=1, tau=5, weights=pack([weights, *base]), compare=False, sent_round=-1)


def update_of(root: ServerTrainer, done: LocalDone) -> Update:
    """A client's update as decoded by the server."""
    assert done.header is not None
    message = Contribution(request_id=1, job="fit", header=done.header, compressor="identity", parameters=done.parameters)
    read = root.decode(Decode(contribution=message, payload=done.payload))
    assert read.update is not None
    return read.update


def base_of(job: FitJob) -> torch.nn.Module:
    """The base network at the server."""
    assert job.transfer is not None
    return find_base(job, job.transfer, None, lambda _: None).network


@pytest.mark.slow
def test_only_what_is_trained_is_sent_and_what_is_frozen_is_the_bases() -> None:
    """Updates have the head and the third block. The other two blocks are sent once and never change."""
    root, client = trainer(JOB), trainer(JOB, "client", 0)
    weights, base = root.prepared.weights, root.prepared.base
    assert weights is not None
    assert base is not None
    assert weights.size + base.size == flat.num_elements(make_job_network(JOB))
    assert root.prepared.base_s > 0
    done = client.local_steps(steps(weights, base))
    assert done.base_digest
    own, theirs = client._network.get_submodule("network.1"), base_of(JOB).get_submodule("network.1")
    np.testing.assert_array_equal(state_vector([own]), state_vector([theirs]))
    assert client.local_steps(steps(weights)).header is not None  # it needs the base once


@pytest.mark.slow
def test_a_client_without_the_base_says_so() -> None:
    """It does not train on untrained frozen layers."""
    root, client = trainer(JOB), trainer(JOB, "client", 0)
    assert root.prepared.weights is not None
    with pytest.raises(InvalidInput, match="has not received the pretrained network"):
        client.local_steps(steps(root.prepared.weights))
    with pytest.raises(DrlctlError, match=r"expected finite float32 \[348\]"):
        client.local_steps(steps(root.prepared.weights, np.zeros(3, np.float32)))


@pytest.mark.slow
def test_tuned_layers_begin_as_the_bases_and_are_trained() -> None:
    """The initial weights include the base's third block. Without frozen layers, clients need nothing else."""
    job = with_transfer(frozen=0, tuned=3)
    root = trainer(job)
    assert root.prepared.base is None
    network = make_job_network(job)
    assert root.prepared.weights is not None
    flat.from_vector(network, root.prepared.weights)
    expected = base_of(job).get_submodule("network.2")
    np.testing.assert_array_equal(state_vector([network.get_submodule("network.2")]), state_vector([expected]))
    assert trainer(job, "client", 1).local_steps(steps(root.prepared.weights)).header is not None


@pytest.mark.slow
def test_distillation_takes_the_whole_base_to_the_client_and_changes_what_is_learnt() -> None:
    """Distillation changes the loss. Labels never leave the client."""
    same_task = msgspec.structs.replace(JOB, data=msgspec.structs.replace(JOB.data, root_fraction=0.5))
    plain = msgspec.structs.replace(same_task, transfer=TransferSpec(frozen=2, num_steps=4))
    taught = msgspec.structs.replace(same_task, transfer=TransferSpec(frozen=2, num_steps=4, distil=DistilSpec(share=0.9)))
    losses = []
    for job in (plain, taught):
        root = trainer(job)
        assert root.prepared.weights is not None
        assert root.prepared.base is not None
        done = trainer(job, "client", 0).local_steps(steps(root.prepared.weights, root.prepared.base))
        assert done.header is not None
        losses.append(done.header.metrics["loss"])
        whole = flat.num_elements(make_job_network(job))
        assert root.prepared.base.size == (whole if job is taught else whole - root.prepared.weights.size)
    assert losses[0] != losses[1]


@pytest.mark.slow
def test_what_was_kept_is_used_again(tmp_path: Path) -> None:
    """A restarted server does not train again, and a restarted client reports the digest of its base."""
    job = msgspec.structs.replace(JOB, folder=str(tmp_path))
    first = trainer(job)
    assert first.prepared.weights is not None
    assert first.prepared.base is not None
    done = trainer(job, "client", 0).local_steps(steps(first.prepared.weights, first.prepared.base))
    again, client = trainer(job), trainer(job, "client", 0)
    assert again.prepared.base_s == 0
    np.testing.assert_array_equal(again.prepared.base, first.prepared.base)
    assert client.prepared.base_digest == done.base_digest
    assert client.local_steps(steps(first.prepared.weights)).header is not None
    (tmp_path / "client" / "base.safetensors").write_bytes(b"torn")
    with pytest.raises(InvalidCheckpoint, match="cannot read 'base'"):
        trainer(job, "client", 0)


@pytest.mark.slow
def test_an_earlier_jobs_result_is_a_base(tmp_path: Path) -> None:
    """Given by the run's folder, the job's folder, or the file. Weights of another network are refused."""
    data = msgspec.structs.replace(BASE_DATA, num_clients=2)
    earlier = msgspec.structs.replace(JOB, data=data, transfer=None, folder=str(tmp_path / "run"))
    root = trainer(earlier)
    assert root.prepared.weights is not None
    weights = root.prepared.weights + np.float32(1.0)
    root.save(Save(job="fit", weights=weights, records=(), attempt=7, tau=TauState(tau=3)))
    network = make_job_network(earlier)
    flat.from_vector(network, weights)
    expected = state_vector([network.get_submodule(name) for name in layer_names(network)[:2]])
    for path in (tmp_path, tmp_path / "run", tmp_path / "run" / "root" / "7.state.safetensors"):
        job = with_transfer(data=None, checkpoint=str(path))
        np.testing.assert_array_equal(trainer(job).prepared.base, expected)
    with pytest.raises(InvalidCheckpoint, match="do not fit the base's network"):
        trainer(msgspec.structs.replace(with_transfer(data=None, checkpoint=str(tmp_path)), network=NetworkSpec()))
    with pytest.raises(InvalidCheckpoint, match="results of 0 jobs"):
        trainer(with_transfer(data=None, checkpoint=str(tmp_path / "nowhere")))


def test_what_cannot_be_taken_over_is_refused_when_the_job_is_prepared() -> None:
    """Too many layers, none left to train, layers of another width, and a teacher with other classes."""
    for job, error, why in (
        (with_transfer(frozen=1, tuned=9), InvalidModel, "cannot reuse 10 layers"),
        (with_transfer(frozen=4), InvalidModel, "leave nothing to train"),
        (with_transfer(network=NetworkSpec(arguments={"width": 0.5})), InvalidModel, "differs between the networks"),
        (with_transfer(distil=DistilSpec()), InvalidConfig, "needs a base with the job's classes 5, 6"),
    ):
        with pytest.raises(error, match=why):
            trainer(job)


@pytest.mark.slow
def test_with_little_data_a_frozen_base_learns_faster_and_sends_less() -> None:
    """Digits 5..9, two clients with ten examples each, one round, mean over two seeds."""
    scratch, moved = [], []
    for seed in range(2):
        data = msgspec.structs.replace(JOB.data, seed=seed)
        transfer = TransferSpec(frozen=3, data=BASE_DATA, num_steps=150)
        job = msgspec.structs.replace(JOB, data=data, network=NetworkSpec(factory=f"{__name__}:coarse_cnn"), seed=seed)
        for results, chosen in ((scratch, None), (moved, transfer)):
            results.append(_play(msgspec.structs.replace(job, transfer=chosen), num_rounds=1))
    assert np.mean([accuracy for accuracy, _ in moved]) > np.mean([accuracy for accuracy, _ in scratch]) + 0.1
    assert max(sent for _, sent in moved) < min(sent for _, sent in scratch)


def _play(job: FitJob, num_rounds: int) -> tuple[float, int]:
    """Accuracy on the test split after some rounds, and the bytes of arrays sent in each direction."""
    root, clients = trainer(job), [trainer(job, "client", client) for client in range(job.data.num_clients)]
    weights, base, sent, accuracy = root.prepared.weights, root.prepared.base, 0, 0.0
    assert weights is not None
    for number in range(num_rounds):
        extra = [base] if base is not None and number == 0 else []
        done = [client.local_steps(steps(weights, *extra)) for client in clients]
        sent += len(clients) * (2 * weights.nbytes + sum(each.nbytes for each in extra))
        updates = tuple(update_of(root, each) for each in done)
        result = root.aggregate(Aggregate(job=job.name, weights=weights, updates=updates))
        assert result.weights is not None
        weights = result.weights
        accuracy = root.evaluate(Evaluate(job=job.name, weights=weights)).accuracy or 0.0
    return accuracy, sent
