"""Accuracy of federated training on little data, from scratch and from a pretrained network.

    python -m benchmarks.transfer [SENSORS_ARCHIVE]      # takes a few minutes on one core

    digits     classes 5 to 9, four clients with ten examples each; pretrained on classes 0 to 4
    sensors    twelve people with twenty windows each; pretrained on the other eleven people    (only with the archive)

The table has the accuracy on the test split after some rounds, and the bytes of all clients on the uplink in both directions after the
first and the last round.  Jobs run in one process, with the nodes' trainers and messages.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import NamedTuple

import msgspec
import numpy as np

from drlctl.runtime.messages import Contribution, DataSpec, DistilSpec, FitJob, LocalSpec, NetworkSpec, Round, TauSpec, TransferSpec
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.federated.tasks import Aggregate, Decode, Evaluate, LocalSteps, Prepare
from drlctl.runtime.training.federated.trainer import Trainer
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.frames import num_bytes, seal

SEEDS = range(5)
SHOWN = (1, 2, 5, 10, 20)
NUM_SUBJECTS = 23


class RoundResult(NamedTuple):
    accuracy: float
    num_bytes: int
    """Sent in this round and all before it."""


def after_step(num_steps: int, kind: str) -> None:
    """The trainers' callback: does nothing."""


def run_job(job: FitJob) -> Iterator[RoundResult]:
    """Run the rounds of federated averaging."""
    server = Trainer(Prepare(job=job, role="root", node="root", client=-1, slowdown=1.0), after_step)
    names = [f"client-{index}" for index in range(job.data.num_clients)]
    clients = [
        Trainer(Prepare(job=job, role="client", node=name, client=index, slowdown=1.0), after_step) for index, name in enumerate(names)
    ]
    weights, base, sent = server.prepared.weights, server.prepared.base, 0
    assert weights is not None
    for number in range(job.rounds):
        updates = []
        for name, client in zip(names, clients, strict=True):
            down = pack([weights, base] if base is not None and not number else [weights])
            message = Round(request_id=1, job=job.name, client=name, round=number, tau=job.tau.tau, reply_within_s=60.0)
            update, up_bytes = _contribution(job, server, client, LocalSteps(
                job=job.name, round=number, tau=job.tau.tau, weights=down, compare=False, sent_round=number - 1
            ))  # fmt: skip
            sent += num_bytes(seal(message, down)) + up_bytes
            updates.append(update)
        done = server.aggregate(Aggregate(job=job.name, weights=weights, updates=tuple(updates)))
        assert done.weights is not None
        weights = done.weights
        evaluated = server.evaluate(Evaluate(job=job.name, weights=weights))
        assert evaluated.accuracy is not None
        yield RoundResult(evaluated.accuracy, sent)


def _contribution(job: FitJob, server: Trainer, client: Trainer, steps: LocalSteps) -> tuple[Update, int]:
    """A client's update as the server decodes it, and its size in bytes."""
    done = client.local_steps(steps)
    assert done.header is not None
    message = Contribution(request_id=1, job=job.name, header=done.header, compressor=job.compressor, parameters=done.parameters)
    decoded = server.decode(Decode(contribution=message, payload=done.payload))
    assert decoded.update is not None, decoded.error
    return decoded.update, num_bytes(seal(message, done.payload))


def digits(seed: int) -> FitJob:
    """A job on the classes 5 to 9."""
    network = NetworkSpec(arguments={"num_classes": 5})
    data = DataSpec(num_clients=4, partition="iid", classes=tuple("56789"), examples_per_client=10, seed=seed)
    return FitJob(network=network, data=data, rounds=SHOWN[-1], local=LocalSpec(learning_rate=0.05), tau=TauSpec(tau=5), seed=seed)


def digits_variants() -> dict[str, TransferSpec | None]:
    """Name -> how a network pretrained on the classes 0 to 4 is used."""
    data = DataSpec(classes=tuple("01234"), num_clients=1, partition="iid")
    return {
        "from scratch": None,
        "3 layers tuned": TransferSpec(frozen=0, tuned=3, data=data),
        "2 frozen, 1 tuned": TransferSpec(frozen=2, tuned=1, data=data),
        "3 layers frozen": TransferSpec(frozen=3, data=data),
    }


def people(seed: int) -> list[int]:
    """The people in the archive, shuffled.  The first twelve are the clients."""
    return [int(number) for number in np.random.default_rng(seed).permutation(NUM_SUBJECTS) + 1]


def sensors(archive: str, seed: int) -> FitJob:
    """A job on the first twelve people."""
    network = NetworkSpec(factory="drlctl.runtime.models.networks.compact:activity_cnn")
    chosen = tuple(people(seed)[:12])
    data = DataSpec(source=f"sensors:{archive}", partition="subject", num_clients=12, subjects=chosen, examples_per_client=20, seed=seed)
    return FitJob(network=network, data=data, rounds=SHOWN[-1], local=LocalSpec(learning_rate=0.02), tau=TauSpec(tau=5), seed=seed)


def sensors_variants(archive: str, seed: int) -> dict[str, TransferSpec | None]:
    """Name -> how a network pretrained on the other people is used."""
    data = DataSpec(source=f"sensors:{archive}", partition="subject", subjects=tuple(people(seed)[12:]))
    return {
        "from scratch": None,
        "from scratch, distilled": TransferSpec(frozen=0, data=data, distil=DistilSpec()),
        "4 layers frozen": TransferSpec(frozen=4, data=data),
        "4 layers frozen, distilled": TransferSpec(frozen=4, data=data, distil=DistilSpec()),
        "4 layers frozen, head tuned": TransferSpec(frozen=4, tuned=1, data=data),
    }


def _with(job: FitJob, transfer: TransferSpec | None) -> FitJob:
    return msgspec.structs.replace(job, transfer=transfer)


def compare(title: str, jobs: dict[str, list[FitJob]]) -> None:
    """Run the jobs of each variant, one per seed, and print a row."""
    print(f"\n{title}: accuracy after rounds " + ", ".join(str(number) for number in SHOWN) + f" (mean of {len(SEEDS)} seeds +- sd)")
    for name, by_seed in jobs.items():
        runs = [list(run_job(job)) for job in by_seed]
        accuracy = np.array([[rounds[number - 1].accuracy for number in SHOWN] for rounds in runs])
        figures = "  ".join(f"{mean:6.1%} +-{sd:5.1%}" for mean, sd in zip(accuracy.mean(axis=0), accuracy.std(axis=0), strict=True))
        print(f"{name:28s} {figures}   {runs[0][0].num_bytes / 1e3:8.1f} kB {runs[0][-1].num_bytes / 1e3:9.1f} kB", flush=True)


def main(arguments: list[str]) -> int:
    """Print a table for the digits, and one for each given archive."""
    compare("digits", {name: [_with(digits(seed), transfer) for seed in SEEDS] for name, transfer in digits_variants().items()})
    for archive in arguments:
        variants = {seed: sensors_variants(archive, seed) for seed in SEEDS}
        names = variants[0]
        compare("sensors", {name: [_with(sensors(archive, seed), variants[seed][name]) for seed in SEEDS] for name in names})
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
