"""The trainer of a server with secure aggregation, which unmasks the mean of the updates."""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.runtime.training.federated.server_trainer import ServerTrainer
from drlctl.runtime.training.federated.tasks import Aggregated, Decode, Decoded
from drlctl.runtime.training.secure.masker import read_masked, unmasked_mean
from drlctl.runtime.training.secure.tasks import Unmask

STATISTICS_SCALE = 256.0
"""Divisor of running statistics before masking. Masked values are clipped to `masker.LARGEST`, 16, which is enough for weights but not for
variances. Scaled, variances may reach 4,096, and are rounded to multiples of 1.5e-5 with 8 clients.
"""


class UnmaskingTrainer(ServerTrainer):
    """The server's trainer, which sees only the sum of the updates."""

    def decode(self, task: Decode) -> Decoded:
        """Decode a masked contribution. Its values stay masked."""
        return read_masked(task, self.prepared.num_parameters)

    def unmask(self, task: Unmask) -> Aggregated:
        """New weights from the unmasked mean. Raises the errors of `unmasked_mean`."""
        mean = unmasked_mean(task, self.prepared.num_parameters)
        mean = msgspec.structs.replace(mean, delta=mean.delta * scales(self.prepared.num_parameters, self.num_trained))
        return self.aggregate(msgspec.structs.replace(task.masked, updates=(mean,)))


def scales(num_parameters: int, num_trained: int) -> np.ndarray:
    """The divisor of each value before it is masked, float32 [P]."""
    divisors = np.ones(num_parameters, np.float32)
    divisors[num_trained:] = STATISTICS_SCALE
    return divisors
