"""The trainer of a client in a federated job.

It takes local steps, and measures the accuracy on the examples that the client holds back.

In a round, `local_steps` loads the frozen base model if it was sent, scores the weights if asked
to, trains, and encodes the update. `MaskingTrainer` and `RedundantTrainer` override single steps.

The base is the frozen part of a pretrained network. If only the head is trained, the base may
compute each example once, as `Features`. Two things are called compare. `order.compare` asks for
the estimates of adaptive tau. The scoring "compare" ends a job: the client takes no steps, and
compares the job's first weights with its last ones.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import torch
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Contribution, FitJob, Round, Scores, Tally, UpdateHeader
from drlctl.runtime.storage.files import write_atomically
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.local import LocalResult, LocalTrainer, make_client_spec
from drlctl.runtime.training.common.network import (
    compute_logits,
    count_outcomes,
    make_job_network,
    score_logits,
)
from drlctl.runtime.training.common.tasks import EVALUATION, AfterStep, Prepare, Prepared
from drlctl.runtime.training.data.job import JobData, load_job_data
from drlctl.runtime.training.data.labelled import describe_left_out
from drlctl.runtime.training.federated.tasks import EncodedUpdate, LocalDone, LocalSteps
from drlctl.runtime.training.federated.update_codec import UpdateCodec, derive_codec_seed
from drlctl.runtime.training.transfer.features import Features, find_separable_head
from drlctl.runtime.training.transfer.received import ReceivedBase
from drlctl.runtime.transport.codecs.payload import unpack

LOCAL_NAME = "local.safetensors"


def describe_own_data(job: FitJob, data: JobData) -> Prepared:
    """What a client tells the trainer about its own data."""
    return Prepared(
        num_examples=len(data.train.labels),
        num_held_back=len(data.test.labels),
        classes=np.packbits(np.isin(range(len(job.data.classes)), data.train.labels)).tobytes(),
        left_out=describe_left_out(job.data, job.model_facts),
    )


class ClientTrainer:
    """A client's network, examples and compressor."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        job = prepare.job
        self._job = job
        self._node = prepare.node
        self._folder = prepare.folder
        self._after_step = after_step
        self._hardware = prepare.hardware
        data = prepare.data or load_job_data(job)
        train = data.part(prepare.client)
        network = make_job_network(job).to(prepare.hardware.device)
        self._base = ReceivedBase(flat.list_frozen(network))
        self._held_back = data.test if job.data.is_own else train.select_rows(slice(0))
        self._logits: dict[int, torch.Tensor] = {}
        """The logits of the held-out examples, by the number of rounds.

        Only those of the weights that were measured last are kept.
        """
        self._features: list[Features] = []

        # With copies, the client also trains on the parts of other clients, for which it stores no
        # features.
        has_copies = job.stragglers is not None and job.stragglers.copies
        if not has_copies and (head := find_separable_head(job, network, train)) is not None:
            self._features = [
                Features(network, head, examples) for examples in (train, self._held_back)
            ]
            train, self._held_back = (features.examples for features in self._features)
            network = head

        self._network = network
        """The module that local steps train: the whole network, or its head on stored features."""
        self._codec = UpdateCodec(
            job,
            flat.count_elements(network),
            flat.count_trainable(network),
            derive_codec_seed(prepare),
        )
        self._local = self._make_local(train, prepare.client)
        if self._folder is not None:
            self._restore(self._folder)

        self.prepared = replace(
            describe_own_data(job, data) if job.data.is_own else Prepared(),
            num_parameters=flat.count_elements(network),
            num_examples=self._local.num_examples,
            base_digest=self._base.digest,
        )

    def _make_local(self, examples: Examples, part: int) -> LocalTrainer:
        return LocalTrainer(
            self._network, examples, make_client_spec(self._job, part), self._hardware
        )

    def _restore(self, folder: Path) -> None:
        self._codec.restore(folder)
        if (folder / LOCAL_NAME).is_file():
            self._local.load((folder / LOCAL_NAME).read_bytes())
        self._base.restore(folder)

    def time_step(self) -> float | None:
        """Duration of a local step, measured without changing the weights.

        The result is None while the base is missing.
        """
        if self._base.lacks_base:
            return None
        return self._local.time_step()

    def local_steps(self, task: LocalSteps) -> LocalDone:
        """Train, encode the update, and save the state.

        Raises the errors of `LocalTrainer.run` and compressors, and OSError.
        """
        order = task.order
        weights, *base = unpack(task.weights).tensors
        self._use_base(base)
        after_batch = partial(self._after_step, EVALUATION)
        for features in self._features:
            features.compute(self._base.digest, after_batch)

        if order.scoring == "compare":
            return self._report_outcomes(self._compare(weights, order, after_batch), order)
        tally = self._tally(weights, order, after_batch) if order.scoring != "no" else None
        scores = Scores({self._node: tally}) if tally else None
        if order.scoring == "only":
            return LocalDone(
                contribution=Contribution(scores=scores), base_digest=self._base.digest
            )

        began_s = time.perf_counter()
        result = self._train(weights, order)
        compute_s = time.perf_counter() - began_s
        statistics = result.statistics
        gradient = statistics.global_gradient if statistics is not None else None
        written = self._write(result.update, gradient, task)
        if self._folder is not None:
            self._codec.save(self._folder)

        # A user's model may have 100 MB, so a job on the clients' own data saves this state only
        # for the velocities of momentum.
        if self._folder is not None and (self._job.local.momentum or not self._job.data.is_own):
            write_atomically(self._folder / LOCAL_NAME, self._local.save())

        header = UpdateHeader(
            client=self._node,
            round=order.round,
            num_examples=result.num_examples,
            num_local_steps=result.num_steps,
            metrics={"loss": result.loss},
        )
        estimate = (statistics.rho, statistics.beta) if statistics is not None else None
        contribution = Contribution(
            header=header, parameters=written.parameters, estimate=estimate, scores=scores
        )
        return LocalDone(
            contribution=contribution,
            payload=written.payload,
            base_digest=self._base.digest,
            compute_s=compute_s,
        )

    def _train(self, weights: np.ndarray, order: Round) -> LocalResult:
        num_steps = self._job.local.count_steps(order.tau, self._local.num_examples, order.length)
        return self._local.run(weights, num_steps, self._after_step, compare=order.compare)

    def _write(
        self, update: np.ndarray, gradient: np.ndarray | None, task: LocalSteps
    ) -> EncodedUpdate:
        return self._codec.write(
            update, gradient, number=task.order.round, sent_round=task.sent_round
        )

    def _use_base(self, base: list[np.ndarray]) -> None:
        """Use the base sent with the weights, if there is one.

        Raises InvalidInput if a required base has not arrived, OSError.
        """
        if base:
            self._base.take_over(base[0])
            if self._folder is not None:
                self._base.save(self._folder)
        if self._base.lacks_base:
            raise InvalidInput(
                f"{self._node} has not received the pretrained network yet; the next round includes"
                " it"
            )

    def _tally(self, weights: np.ndarray, order: Round, after: Callable[[], None]) -> Tally | None:
        """Score these weights on the held-out examples.

        Returns None if there are no such examples or the loss is not finite.
        """
        count = len(self._held_back.labels)
        if not count:
            return None

        # Adaptive tau compares the client's own weights with the global ones, so scoring must put
        # them back.
        own = flat.to_vector(self._network) if self._job.tau.rule == "adaptive" else None
        flat.from_vector(self._network, weights)
        logits = compute_logits(self._network, self._held_back, after)
        self._logits = {order.num_rounds: logits}
        accuracy, loss = score_logits(logits, self._held_back.labels)
        if own is not None:
            flat.from_vector(self._network, own)
        if math.isfinite(loss):
            return Tally(num_correct=round(accuracy * count), num_examples=count, loss=loss)
        return None

    def _compare(
        self, first_weights: np.ndarray, order: Round, after: Callable[[], None]
    ) -> np.ndarray:
        """Compare the job's first and last weights on the held-out examples.

        For each class, it counts the examples that are predicted correctly by neither, only the
        last, only the first, or both: int64 [C, 4]. Raises InvalidInput if this client has not
        measured the job's last weights.
        """
        if order.num_rounds not in self._logits:
            raise InvalidInput("it has not measured the last weights")
        flat.from_vector(self._network, first_weights)
        old = compute_logits(self._network, self._held_back, after)
        return count_outcomes(
            old,
            self._logits[order.num_rounds],
            self._held_back.labels,
            self._job.model_facts.new_classes,
        )

    def _report_outcomes(self, outcomes: np.ndarray, order: Round) -> LocalDone:
        return LocalDone(contribution=Contribution(scores=Scores(by_class=outcomes.tolist())))
