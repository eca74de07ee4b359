"""The trainer of a server with secure aggregation, which unmasks the mean of the updates."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.training.common.tasks import Prepare
from drlctl.runtime.training.federated.server_trainer import ServerTrainer
from drlctl.runtime.training.federated.tasks import Aggregated, Decode, Decoded
from drlctl.runtime.training.secure.masker import (
    PLACES,
    UNIT,
    count_masked,
    read_masked,
    unmask_mean,
)
from drlctl.runtime.training.secure.tasks import Unmask


class UnmaskingTrainer(ServerTrainer):
    """The server's trainer, which sees only the sum of the updates."""

    def __init__(self, prepare: Prepare) -> None:
        super().__init__(prepare)
        self._sizes = count_masked(prepare.job, self.prepared.num_parameters, self.num_trained)

    def decode(self, task: Decode) -> Decoded:
        """Decode a masked contribution. Its values stay masked."""
        return read_masked(task, sum(self._sizes))

    def unmask(self, task: Unmask) -> Aggregated:
        """Make new weights from the unmasked mean of the clients' vectors.

        Raises the errors of `unmask_mean`.

        A vector has three parts: four counts for each class, which compare two versions; the
        changes of the trained weights; and those of the running statistics. These can be too large
        for fixed point, so each is sent as digits with the values `PLACES`.
        """
        mean = unmask_mean(task, sum(self._sizes))
        outcomes, trained, digits = np.split(mean.delta, np.cumsum(self._sizes[:2]))
        statistics = PLACES @ digits.reshape(len(PLACES), -1) / UNIT
        update = replace(mean, delta=np.concatenate([trained, statistics], dtype=np.float32))
        counts = np.rint(outcomes * len(task.masked.updates) / UNIT).clip(0).astype(int)
        return replace(
            self.aggregate(replace(task.masked, updates=(update,))),
            outcomes=counts.reshape(-1, 4).tolist(),
        )
