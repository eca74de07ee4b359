"""The server's copy of the network in a federated job on a partitioned data set. It measures accuracy on the test split."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.network import evaluate_network, make_server_network
from drlctl.runtime.training.common.tasks import Prepare
from drlctl.runtime.training.data.job import load_job_data


class ServerNetwork:
    """The job's network at the server, and the test split."""

    def __init__(self, prepare: Prepare) -> None:
        self._network = make_server_network(prepare)
        self._test = load_job_data(prepare.job).test

    def evaluate(self, weights: np.ndarray) -> tuple[float, float]:
        """(accuracy, loss) of weights float32 [P] on the test split."""
        flat.from_vector(self._network, weights)
        return evaluate_network(self._network, self._test)
