"""Load the data set of a training job and partition it among clients.

Every node reads its own disk and computes the same partition. Each client uses only its part, also
if all nodes run on one host. With the partition `own`, a client's disk has only its part.
"""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import DataSpec, FitJob
from drlctl.runtime.training.data.labelled import read_labelled
from drlctl.runtime.training.data.partition import Partition, dirichlet, iid


class JobData(msgspec.Struct, frozen=True, kw_only=True):
    """The training examples with their partition, and the test split."""

    train: Examples
    """The clients' examples."""
    test: Examples
    """The test split.

    With a client's own data, these are the examples that the client holds back.
    """
    partition: Partition
    """Empty for a client's own data."""

    def part(self, client: int) -> Examples:
        """One client's examples. Raises InvalidConfig for an unknown client."""
        if not self.partition:
            return self.train
        if not 0 <= client < len(self.partition):
            raise InvalidConfig(
                f"client {client} does not exist; the data are divided among clients"
                f" 0..{len(self.partition) - 1}"
            )
        return self.train.select_rows(self.partition[client])


def load_job_data(job: FitJob) -> JobData:
    """Load and preprocess the examples for the job's model, and divide them among the clients.

    Raises InvalidDataset for unreadable data, InvalidConfig for an impossible partition.
    """
    spec = job.data
    train, test = read_labelled(spec, job.model_facts)
    if spec.is_own:
        return JobData(train=train, test=test, partition=())
    if not len(test.labels):
        raise InvalidConfig(
            f"{spec.source} has {len(train.labels)} examples, and none is held out; add some, or"
            " raise data.held_back"
        )

    partition = _divide(train.labels, spec)
    if spec.examples_per_client:
        rng = np.random.default_rng([spec.seed, 1])
        partition = tuple(
            np.sort(rng.permutation(part)[: spec.examples_per_client]) for part in partition
        )
    return JobData(train=train, test=test, partition=partition)


def _divide(labels: np.ndarray, spec: DataSpec) -> Partition:
    rng = np.random.default_rng(spec.seed)
    if spec.partition == "iid":
        return iid(labels, spec.num_clients, rng)
    return dirichlet(labels, spec.num_clients, spec.alpha, rng)
