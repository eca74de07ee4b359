"""The trainer of a client with secure aggregation, which masks its updates."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.tasks import AfterStep, Prepare
from drlctl.runtime.training.federated.tasks import LocalSteps
from drlctl.runtime.training.federated.trainer import ClientTrainer
from drlctl.runtime.training.federated.update_codec import EncodedUpdate
from drlctl.runtime.training.secure.masker import Masker
from drlctl.runtime.training.secure.server_trainer import scales
from drlctl.runtime.training.secure.tasks import AnswerMasking, MaskingAnswered


class MaskingTrainer(ClientTrainer):
    """A client's trainer, which also keeps the secrets of the round."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        super().__init__(prepare, after_step)
        self._masker = Masker(self.prepared.num_parameters)

    def answer_masking(self, task: AnswerMasking) -> MaskingAnswered:
        """The next masking message. Raises the errors of `Masker`."""
        return MaskingAnswered(job=task.job, round=task.round, message=self._masker.answer(task.message))

    def _write(self, update: np.ndarray, gradient: np.ndarray | None, task: LocalSteps) -> EncodedUpdate:
        scaled = update / scales(update.size, flat.num_trainable(self._network))
        return EncodedUpdate(b"", self._masker.mask(scaled, task.round, task.sealed))
