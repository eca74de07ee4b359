"""Trainers of jobs with secure aggregation: clients mask their updates, and the server unmasks their mean."""

from __future__ import annotations

import msgspec
import numpy as np
from torch import nn

from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.tasks import AfterStep, Prepare
from drlctl.runtime.training.federated.tasks import Aggregated, Decode, Decoded, LocalSteps
from drlctl.runtime.training.federated.trainer import ClientTrainer, ServerTrainer
from drlctl.runtime.training.federated.update_codec import EncodedUpdate
from drlctl.runtime.training.secure.masker import Masker, read_masked, unmasked_mean
from drlctl.runtime.training.secure.tasks import AnswerMasking, MaskingAnswered, Unmask

STATISTICS_SCALE = 256.0
"""Divisor of running statistics before masking. Masked values are clipped to `masker.LARGEST`, 16, which is enough for weights but not for
variances. Scaled, variances may reach 4,096, and are rounded to multiples of 1.5e-5 with 8 clients.
"""


class MaskingTrainer(ClientTrainer):
    """A client's trainer, which also keeps the secrets of the round."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        super().__init__(prepare, after_step)
        self._masker = Masker(self.prepared.num_parameters)

    def answer_masking(self, task: AnswerMasking) -> MaskingAnswered:
        """The next masking message. Raises the errors of `Masker`."""
        return MaskingAnswered(job=task.job, round=task.round, message=self._masker.answer(task.message))

    def _write(self, update: np.ndarray, gradient: np.ndarray | None, task: LocalSteps) -> EncodedUpdate:
        return EncodedUpdate(b"", self._masker.mask(update / _scales(self._network), task.round, task.sealed))


class UnmaskingTrainer(ServerTrainer):
    """The server's trainer, which sees only the sum of the updates."""

    def decode(self, task: Decode) -> Decoded:
        """Decode a masked contribution. Its values stay masked."""
        return read_masked(task, self.prepared.num_parameters)

    def unmask(self, task: Unmask) -> Aggregated:
        """New weights from the unmasked mean. Raises the errors of `unmasked_mean`."""
        mean = unmasked_mean(task, self.prepared.num_parameters)
        mean = msgspec.structs.replace(mean, delta=mean.delta * _scales(self.network))
        return self.aggregate(msgspec.structs.replace(task.masked, updates=(mean,)))


def _scales(network: nn.Module) -> np.ndarray:
    """The divisor of each value, float32 [P]."""
    scales = np.ones(flat.num_elements(network), np.float32)
    scales[flat.num_trainable(network) :] = STATISTICS_SCALE
    return scales
