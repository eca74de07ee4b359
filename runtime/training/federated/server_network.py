"""The network at the server of a federated job whose data are divided: its first weights, and its accuracy on the test split."""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.network import evaluate_network, make_job_network, make_server_network
from drlctl.runtime.training.common.tasks import AfterStep, Prepare, Prepared
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.transfer.pretraining import find_base
from drlctl.runtime.training.transfer.transferred import Transferred


class ServerNetwork:
    """The job's network at the server. An edge builds it only to count its values."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        job = prepare.job
        self._network = make_server_network(prepare) if prepare.role == "root" else make_job_network(job)
        transferred = Transferred(job, job.transfer, self._network) if job.transfer is not None else None  # freezes layers
        self.num_trained = flat.num_trainable(self._network)
        self.prepared = Prepared(job=job.name, num_parameters=flat.num_elements(self._network))
        if prepare.role != "root":
            return
        self._test = load_job_data(job.data, job.facts).test
        frozen = prepare.start_weights()[1] if job.facts is not None else np.zeros(0, np.float32)
        base_s = 0.0
        if transferred is not None and job.transfer is not None:
            base, base_s = find_base(job, job.transfer, prepare.folder, lambda kind: after_step(0, kind))
            frozen = transferred.begin_from(base)
        _, loss = evaluate_network(self._network, self._test)
        self.prepared = msgspec.structs.replace(
            self.prepared, weights=flat.to_vector(self._network), initial_loss=loss, base=frozen if frozen.size else None, base_s=base_s
        )

    def evaluate(self, weights: np.ndarray) -> tuple[float, float]:
        """(accuracy, loss) of weights float32 [P] on the test split."""
        flat.from_vector(self._network, weights)
        return evaluate_network(self._network, self._test)
