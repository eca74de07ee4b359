"""The trainer of a client with secure aggregation, which masks its updates.

The last round of a job may compare the trained weights with the first ones. The client then sends
"outcomes" in place of an update: for each class, how many of its held-out examples get a correct
prediction from neither version, only the new one, only the old one, or both.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.messages import Contribution, Round, Scores, UpdateHeader
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.tasks import AfterStep, Prepare
from drlctl.runtime.training.federated.tasks import EncodedUpdate, LocalDone, LocalSteps
from drlctl.runtime.training.federated.trainer import ClientTrainer
from drlctl.runtime.training.secure.masker import UNIT, Masker, count_masked
from drlctl.runtime.training.secure.tasks import AnswerMasking, MaskingAnswered


class MaskingTrainer(ClientTrainer):
    """A client's trainer, which also keeps the secrets of the round."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        super().__init__(prepare, after_step)
        self._sizes = count_masked(
            prepare.job, self.prepared.num_parameters, flat.count_trainable(self._network)
        )
        """The lengths of a masked vector's outcomes, trained weights, and statistics' digits.

        A running statistic may be too large for one masked value, so `Masker` splits it into
        several digits.
        """
        self._masker = Masker(sum(self._sizes))

    def answer_masking(self, task: AnswerMasking) -> MaskingAnswered:
        """The client's reply to the server's next step of the masking protocol.

        Raises the errors of `Masker`.
        """
        return MaskingAnswered(message=self._masker.answer(task.message))

    def _write(
        self, update: np.ndarray, gradient: np.ndarray | None, task: LocalSteps
    ) -> EncodedUpdate:
        """Mask the update.

        Zeros fill the place of the outcomes, because all masked vectors have one layout.
        """
        num_outcomes, num_trained, _ = self._sizes
        values = np.pad(update, (num_outcomes, 0))
        return EncodedUpdate(
            payload=self._masker.mask(
                values, task.order.round, task.order.sealed, update.size - num_trained
            )
        )

    def _report_outcomes(self, outcomes: np.ndarray, order: Round) -> LocalDone:
        """Mask the outcomes like an update.

        They would otherwise reveal how many examples of each class this client has.
        """
        # UNIT scales the counts down into the range that can be masked, and keeps them exact.
        values = np.pad(outcomes.ravel() * UNIT, (0, sum(self._sizes) - outcomes.size))
        header = UpdateHeader(
            client=self._node, round=order.round, num_examples=1, metrics={"loss": 0.0}
        )
        # The totals over all classes are sent unmasked.
        scores = Scores(by_class=[outcomes.sum(axis=0).tolist()])
        return LocalDone(
            contribution=Contribution(header=header, scores=scores),
            payload=self._masker.mask(values, order.round, order.sealed),
        )
