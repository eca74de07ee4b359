"""Deep Gradient Compression (`dgc`), which sends one element in a thousand.

It corrects for momentum.

    u <- m u + g          momentum correction: accumulate the velocity instead of the gradient
    v <- v + u            accumulated and not yet sent
    send v at the k largest |v|; there v <- v - sent and u <- 0   (momentum factor masking)

The density falls in stages during warm-up, while the network changes fastest. In the paper each
stage lasts one epoch of about 90, with an exchange after every gradient step. Here more than an
epoch may pass between two exchanges, so each stage is the same share of the job's rounds, between 1
and 10 rounds. The paper estimates the threshold on a sample, for GPUs; here it is exact. The
sender's own optimiser must have no momentum, because u already has it.
Source: Lin, Han, Mao, Wang, Dally, "Deep Gradient Compression", ICLR 2018 (arXiv:1712.01887),
section 3 and algorithm 4.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

import numpy as np

from drlctl.runtime.training.compress.interface import (
    CompressedUpdate,
    CompressorState,
    Operator,
    UpdateCompressor,
    check_finite,
    check_update,
)
from drlctl.runtime.training.compress.sparse import LargestK

WARM_UP_DENSITIES = (0.25, 0.0625, 0.015625, 0.004)
"""Sparsity 75 %, 93.75 %, 98.4375 % and 99.6 % in the stages before the final one.

Source: Lin et al., section 3.3.
"""
FINAL_DENSITY = 0.001
NUM_EPOCHS = 90
"""Epochs of a training, one per warm-up stage.

Source: Lin et al., section 4.2: 4 of 90 on ImageNet (of 164 on CIFAR-10).
"""
MAX_ROUNDS_PER_STAGE = 10
"""Limits the warm-up of jobs above 900 rounds, and of jobs that run until they are stopped.

Our choice.
"""


class DeepGradientCompression(UpdateCompressor):
    """Top-k of the accumulated velocity.

    `values` may quantise the sent values; the quantisation error stays in v.
    """

    def __init__(
        self,
        *,
        momentum: float = 0.9,
        warm_up: Sequence[float] = WARM_UP_DENSITIES,
        density: float = FINAL_DENSITY,
        values: Operator | None = None,
    ) -> None:
        self._momentum = momentum
        self._rounds_per_stage = 1
        self._stages = tuple(LargestK(each, values) for each in (*warm_up, density))
        # Decodes any stage: a receiver may not know the round.
        super().__init__(max(self._stages, key=lambda stage: stage.density))

    def start(self, num_elements: int) -> CompressorState:
        """Zero velocity, nothing accumulated."""
        zeros = np.zeros(num_elements, dtype=np.float32)
        return CompressorState(num_elements=num_elements, residual=zeros, momentum=zeros)

    def compress(
        self, vector: np.ndarray, state: CompressorState, rng: np.random.Generator
    ) -> tuple[CompressedUpdate, CompressorState]:
        """Compress float32 [n] at the density of `state.round_number`.

        Use the returned state once the message is sent.

        Raises InvalidTensor for a dtype or shape other than the state's, infinities and NaN.
        """
        check_update(vector, state)
        velocity = np.float32(self._momentum) * state.momentum + vector
        accumulated = state.residual + velocity
        check_finite(accumulated)
        operator = self.get_stage(state.round_number)
        compressed = operator.encode(accumulated, rng)
        velocity[operator.read_kept_mask(compressed, vector.size)] = 0.0
        accumulated -= operator.decode(compressed, vector.size)
        after = CompressorState(
            num_elements=vector.size,
            round_number=state.round_number + 1,
            residual=accumulated,
            momentum=velocity,
        )
        return compressed, after

    def for_rounds(self, num_rounds: int) -> DeepGradientCompression:
        """A copy for a job of `num_rounds` rounds.

        Each warm-up stage lasts 1/90 of them, between 1 and `MAX_ROUNDS_PER_STAGE` rounds.
        """
        adapted = copy.copy(self)
        adapted._rounds_per_stage = min(
            max(1, round(num_rounds / NUM_EPOCHS)), MAX_ROUNDS_PER_STAGE
        )
        return adapted

    def get_stage(self, round_number: int) -> LargestK:
        """The operator of a round."""
        return self._stages[min(round_number // self._rounds_per_stage, len(self._stages) - 1)]
