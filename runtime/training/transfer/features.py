"""Training of a head on stored features.

The frozen layers below it compute each example once, and not once in every round.

The head is the network's last linear layer, and an example's features are the head's input for it.
If a job trains only the head, the features stay the same from round to round. So a client's trainer
(federated/trainer.py) asks `find_separable_head` whether the head can run alone. If so, it stores
the `Features` of its examples, and trains the head on them as if it were the whole network.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.messages import FitJob
from drlctl.runtime.models.learn.train import set_training_mode
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.minibatches import seed_step_randomness
from drlctl.runtime.training.common.network import get_device, slice_evaluation_batches


def find_separable_head(job: FitJob, network: nn.Module, examples: Examples) -> nn.Linear | None:
    """Return the head if the job trains nothing else, and its output is the network's output.

    Otherwise, it returns None.
    """
    if not job.head_only or len(job.model_facts.heads) != 1:
        return None
    head = network.get_submodule(job.model_facts.heads[0])
    if not isinstance(head, nn.Linear) or flat.count_elements(head) != flat.count_elements(network):
        return None

    batch = examples.array[:1, 0].repeat(2, axis=0)
    set_training_mode(network)
    with seed_step_randomness(0, 0):
        if _ends_with_head(network, head, batch) and _ends_with_head(network.eval(), head, batch):
            return head
    return None


def _ends_with_head(network: nn.Module, head: nn.Module, batch: np.ndarray) -> bool:
    """Whether the network has one exit, calls the head once, and returns its output unchanged."""
    outputs, inputs = _run(network, head, batch)
    with torch.no_grad():
        return len(outputs) == len(inputs) == 1 and torch.equal(head(inputs[0]), outputs[0])


class Features:
    """The inputs of the head for a set of examples.

    They are in `examples` once `compute` has returned.
    """

    def __init__(self, network: nn.Module, head: nn.Linear, source: Examples) -> None:
        self._network = network
        self._head = head
        self._source = source
        self._digest = ""
        self._num_done = 0

        # `Examples` calls any input `images`, and stores each as a batch of one. So the shape is
        # [N, 1, features].
        self.examples = Examples(
            images=np.zeros((len(source.labels), 1, head.in_features), np.float32),
            labels=source.labels,
        )

    def compute(self, digest: str, after: Callable[[], None]) -> None:
        """Compute the missing features for the frozen weights with this digest.

        Another digest discards the stored ones.

        `after` is called after each batch. If it raises, the next call resumes from there.
        """
        if digest != self._digest:
            self._digest = digest
            self._num_done = 0
        for rows in slice_evaluation_batches(self._source):
            if rows.stop > self._num_done:
                _, (inputs,) = _run(self._network.eval(), self._head, self._source.array[rows, 0])
                self.examples.array[rows, 0] = inputs.cpu().numpy()
                self._num_done = rows.stop
                after()


def _run(
    network: nn.Module, head: nn.Module, batch: np.ndarray
) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    """The logits of each exit, and the input of each call of the head."""
    inputs: list[torch.Tensor] = []
    with head.register_forward_pre_hook(lambda _, given: inputs.append(given[0])), torch.no_grad():
        return network(torch.tensor(batch, device=get_device(network))), inputs
