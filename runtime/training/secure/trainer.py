"""The trainer of jobs with secure aggregation: masks updates at clients, and unmasks their mean at the server.

Needs `cryptography`.
"""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.runtime.training.common.steps import AfterStep
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated, Decode, Decoded, LocalSteps, Prepare
from drlctl.runtime.training.federated.trainer import Trainer
from drlctl.runtime.training.federated.update_codec import Written
from drlctl.runtime.training.secure.masker import Masker, read_masked, unmasked_mean
from drlctl.runtime.training.secure.tasks import AnswerMasking, MaskingAnswered

STATISTICS_SCALE = 256.0
"""Divisor of running statistics before masking. Masked values are clipped to `masker.LARGEST`, 16, which is enough for weights but not for
variances. Scaled, variances may reach 4,096, and are rounded to multiples of 1.5e-5 with 8 clients.
"""


class SecureTrainer(Trainer):
    """The trainer of clients and server in a masked round."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        super().__init__(prepare, after_step)
        self._masker = Masker(self.prepared.num_parameters)
        self._scales = np.ones(self.prepared.num_parameters, np.float32)
        self._scales[self._num_trained :] = STATISTICS_SCALE

    def answer_masking(self, task: AnswerMasking) -> MaskingAnswered:
        """The next masking message. Raises the errors of `Masker`."""
        return MaskingAnswered(job=task.job, round=task.round, message=self._masker.answer(task.message))

    def decode(self, task: Decode) -> Decoded:
        """Decode a masked contribution. Its values stay masked."""
        return read_masked(task, self.prepared.num_parameters)

    def aggregate(self, task: Aggregate) -> Aggregated:
        """New weights from the unmasked mean. Raises the errors of `unmasked_mean`."""
        assert task.unmask is not None, "a masked round is unmasked with its aggregation"
        mean = unmasked_mean(task.unmask, task.updates, self.prepared.num_parameters)
        mean = msgspec.structs.replace(mean, delta=mean.delta * self._scales)
        return super().aggregate(msgspec.structs.replace(task, updates=(mean,), unmask=None))

    def _write(self, update: np.ndarray, gradient: np.ndarray | None, task: LocalSteps) -> Written:
        return Written(b"", self._masker.mask(update / self._scales, task.round, task.sealed))
