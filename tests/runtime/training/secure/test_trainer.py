"""Secure aggregation of real networks gives the same weights as plain averaging."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.runtime.errors import InvalidInput, InvalidTensor
from drlctl.runtime.messages import (
    Contribution,
    DataSpec,
    FitJob,
    KeyBook,
    KeyShares,
    Masking,
    MaskKeys,
    NetworkSpec,
    Revealed,
    Round,
    Survivors,
    UpdateHeader,
)
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.federated.tasks import Aggregate, Decode, LocalSteps
from drlctl.runtime.training.secure.masker import Masker, read_masked
from drlctl.runtime.training.secure.server_trainer import UnmaskingTrainer
from drlctl.runtime.training.secure.tasks import AnswerMasking, Unmask
from drlctl.runtime.training.secure.trainer import MaskingTrainer
from drlctl.runtime.training.trainers import Trainer, make_trainer
from drlctl.runtime.transport.codecs.payload import Payload, pack, unpack
from tests.support.training.facts import make_prepare
from tests.support.training.wires import make_job

JOB = FitJob(
    network=NetworkSpec(arguments={"width": 0.25}),
    data=DataSpec(num_clients=4, partition="dirichlet", examples_per_client=40),
    secure_aggregation=True,
)
NAMES = ("a", "b", "c", "d")


def trainer(job: FitJob, name: str, client: int) -> Trainer:
    """The trainer of a node's role."""
    role = "client" if client >= 0 else "root"
    made = make_trainer(
        make_prepare(job=job, role=role, node=name, client=client, slowdown=1.0), lambda *_: None
    )  # type: ignore[arg-type]
    assert isinstance(made, Trainer)
    return made


def contribution(header: UpdateHeader) -> Contribution:
    """A client's contribution."""
    return Contribution(header=header, parameters=b"")


def place(number: int) -> Masking:
    """Masking settings of one of four clients. The second has half the weight."""
    return Masking(
        round=1, number=number, num_clients=4, threshold=3, weight=0.5 if number == 2 else 1.0
    )


def answer[Reply: (MaskKeys, KeyShares, Revealed)](
    client: MaskingTrainer, message: Masking | KeyBook | Survivors, kind: type[Reply]
) -> Reply:
    """The client's next message."""
    made = client.answer_masking(AnswerMasking(message=message)).message
    assert isinstance(made, kind)
    return made


def masked_round(
    job: FitJob, root: UnmaskingTrainer, clients: dict[int, MaskingTrainer], dropped: int
) -> np.ndarray:
    """The server's new weights. One client drops out after sharing its keys."""
    weights = root.prepared.weights
    assert weights is not None
    keys = {
        number: answer(client, place(number), MaskKeys).keys for number, client in clients.items()
    }
    sealed = {
        number: answer(client, KeyBook(round=1, keys=keys), KeyShares).sealed
        for number, client in clients.items()
    }
    updates = []
    survivors = tuple(number for number in clients if number != dropped)
    for number in survivors:
        boxes = {sender: box[number] for sender, box in sealed.items() if sender != number}
        done = clients[number].local_steps(
            LocalSteps(
                order=Round(round=1, tau=2, sealed=boxes), weights=pack([weights]), sent_round=-1
            )
        )
        read = root.decode(Decode(contribution=done.contribution, payload=done.payload))
        assert read.update is not None
        updates.append(read.update)

    revealed = {
        number: answer(clients[number], Survivors(round=1, numbers=survivors), Revealed)
        for number in survivors
    }
    unmask = Unmask(
        masked=Aggregate(weights=weights, updates=tuple(updates)),
        threshold=3,
        numbers={name: number for number, name in enumerate(NAMES, 1)},
        weights={name: place(number).weight for number, name in enumerate(NAMES, 1)},
        keys=keys,
        sharers=tuple(clients),
        revealed=revealed,
    )
    result = root.unmask(unmask)
    assert result.weights is not None
    return result.weights


NORMALISED = msgspec.structs.replace(
    make_job("federated", 4, secure_aggregation=True), data=JOB.data, name="fit"
)
"""With batch normalisation."""


@pytest.mark.slow
@pytest.mark.parametrize(("job", "far"), [(JOB, 0.0), (NORMALISED, 1e9)])
def test_the_unmasked_mean_is_the_plain_one(job: FitJob, far: float) -> None:
    """The survivors' weighted mean to 1e-5 of a step, also with running statistics that are `far`
    off.
    """
    secure = {number: trainer(job, name, number - 1) for number, name in enumerate(NAMES, 1)}
    assert all(isinstance(client, MaskingTrainer) for client in secure.values())
    root = trainer(job, "root", -1)
    start = root.prepared.weights
    assert start is not None
    start[root.num_trained :] += np.float32(far)
    got = masked_round(job, root, secure, dropped=4)  # type: ignore[arg-type]
    plain = msgspec.structs.replace(job, secure_aggregation=False)
    deltas = []
    for index, name in enumerate(NAMES[:3]):
        done = trainer(plain, name, index).local_steps(
            LocalSteps(order=Round(round=1, tau=2), weights=pack([start]), sent_round=-1)
        )
        trained, *statistics = unpack(done.payload).tensors
        deltas.append(np.concatenate([trained.view(np.float32), *statistics]))

    np.testing.assert_allclose(
        got - start, (deltas[0] + 0.5 * deltas[1] + deltas[2]) / 2.5, rtol=1e-5, atol=1e-6
    )
    assert np.abs(deltas[0]).max() >= far / 10
    assert np.abs(deltas[0]).max() > 1e-3


def test_secrets_are_of_one_round() -> None:
    """Sharing, masking and revealing for another round are refused."""
    masker = Masker(4, np.random.default_rng(0).bytes)
    with pytest.raises(InvalidInput, match="no secrets of round 1"):
        masker.answer(KeyBook(round=1, keys={}))
    masker.answer(msgspec.structs.replace(place(1), round=2))
    with pytest.raises(InvalidInput, match="no secrets of round 1"):
        masker.mask(np.zeros(4, np.float32), 1, {})


@pytest.mark.parametrize(
    "payload",
    [
        pack([np.zeros(4, np.float32)]),
        pack([np.zeros(3, np.int32)]),
        pack([np.zeros(4, np.int32)] * 2),
    ],
)
def test_what_is_no_masked_update_is_refused(payload: Payload) -> None:
    """Another dtype or length, two tensors, or a plain update."""
    header = UpdateHeader(client="a", round=1, num_examples=1)
    with pytest.raises(InvalidTensor, match="expected one masked int32"):
        read_masked(Decode(contribution=contribution(header), payload=payload), 4)
    whole = read_masked(
        Decode(contribution=contribution(header), payload=pack([np.full(4, -1, np.int32)])), 4
    )
    assert isinstance(whole.update, Update)
    np.testing.assert_array_equal(whole.update.delta, np.full(4, 2**32 - 1, np.uint32))
