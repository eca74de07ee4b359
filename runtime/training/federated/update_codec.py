"""Encodes and decodes updates between nodes.

An update has compressed gradients, running statistics, and sketches for adaptive tau.

A payload has these tensors, in this order: the compressor's frames, the running statistics if any,
and a gradient's sketch if any.
"""

from __future__ import annotations

import math
import zlib
from functools import cached_property
from pathlib import Path

import msgspec
import numpy as np

from drlctl.runtime.errors import InvalidCheckpoint, InvalidInput
from drlctl.runtime.messages import FitJob
from drlctl.runtime.storage.files import write_atomically
from drlctl.runtime.training.aggregation.update import Update, find_defect
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.common.tasks import Prepare
from drlctl.runtime.training.compress import find_compressor
from drlctl.runtime.training.compress.interface import (
    CompressedUpdate,
    CompressorState,
    check_finite,
    load_state,
    save_state,
)
from drlctl.runtime.training.federated.tasks import Decode, Decoded, EncodedUpdate
from drlctl.runtime.training.tau.sketch import Sketch
from drlctl.runtime.transport.codecs.payload import unpack
from drlctl.runtime.transport.codecs.raw import TensorHeader

MEMORY_NAME = "compressor.safetensors"
MAX_CLIENTS = 1 << 32
"""Seeds of edges start above the seeds of this many clients."""


class UpdateCodec:
    """A node's codec for updates.

    An update has `num_parameters` values, of which the first `num_trained` have gradients.

    Only values with gradients are compressed. Error feedback would be wrong for running statistics,
    because the next ones already include what was left out of the last. Raises InvalidConfig for an
    unknown compressor.
    """

    def __init__(self, job: FitJob, num_parameters: int, num_trained: int, seed: int) -> None:
        self._job = job
        self._num_parameters = num_parameters
        self._num_trained = num_trained
        self._compressor = find_compressor(job.compressor, job.rounds)
        self._memory = self._compressor.start(num_trained)
        """The compressor's state before the last update, or the initial or restored state."""
        self._after: CompressorState | None = None
        """The compressor's state after the update of round `_after_round`.

        It replaces `_memory` once that update is known to be sent.
        """
        self._after_round = -1
        self._rng = np.random.default_rng([job.seed, seed])

    @cached_property
    def _sketch(self) -> Sketch:
        """The sketch for adaptive tau.

        It is made at its first use, because it takes 16 bytes for each weight, and only adaptive
        tau needs it.
        """
        return Sketch(self._num_trained, self._job.seed)

    def write(
        self, update: np.ndarray, gradient: np.ndarray | None, *, number: int, sent_round: int
    ) -> EncodedUpdate:
        """Encode float32 [P], and optionally a gradient's sketch, for round `number`.

        The compressor's state after the last update is used only if that update was sent
        (`sent_round`). An update discarded because its round had ended has reached no node.
        """
        if self._after is not None and self._after_round == sent_round:
            self._memory = self._after
        compressed, self._after = self._compressor.compress(
            update[: self._num_trained], self._memory, self._rng
        )
        self._after_round = number
        tensors = [np.frombuffer(frame, dtype=np.uint8) for frame in compressed.frames]
        if self._num_trained < self._num_parameters:
            check_finite(update[self._num_trained :])
            tensors.append(update[self._num_trained :])
        if gradient is not None:
            tensors.append(self._sketch(gradient))

        return EncodedUpdate(
            parameters=msgspec.msgpack.encode(compressed.header), payload=pack_weights(tensors)
        )

    def read(self, task: Decode) -> Decoded:
        """Decode a contribution.

        Raises a DrlctlError or an error of msgspec if it is no update of this job.
        """
        contribution = task.contribution
        assert contribution.header is not None
        tensors = unpack(task.payload).tensors
        estimate = None
        if contribution.estimate and tensors:
            gradient = tensors.pop()
            if find_defect(gradient, self._sketch.size) or not all(
                0.0 <= value < math.inf for value in contribution.estimate
            ):
                raise InvalidInput(
                    "expected a finite estimate of the loss surface and its gradient, got"
                    f" {contribution.estimate}"
                )
            estimate = *contribution.estimate, gradient

        statistics = self._take_statistics(tensors)
        parameters = msgspec.msgpack.decode(contribution.parameters, type=TensorHeader)
        compressed = CompressedUpdate(
            header=parameters, frames=tuple(tensor.data.cast("B") for tensor in tensors)
        )
        delta = self._compressor.decompress(compressed, self._num_trained)
        delta = np.concatenate([delta, statistics]) if statistics.size else delta
        return Decoded(update=Update(header=contribution.header, delta=delta, estimate=estimate))

    def _take_statistics(self, tensors: list[np.ndarray]) -> np.ndarray:
        """Remove and return the last tensor, if the network has running statistics.

        Raises InvalidInput if it is invalid.
        """
        expected = self._num_parameters - self._num_trained
        if not expected:
            return np.zeros(0, np.float32)
        statistics = tensors.pop() if tensors else np.zeros(0, np.float32)
        if (defect := find_defect(statistics, expected)) is not None:
            raise InvalidInput(
                f"running statistics are {defect}: expected finite float32 [{expected}], got"
                f" {statistics.dtype}"
            )
        return statistics

    def save(self, folder: Path) -> None:
        """Save the compressor's state after the last update. Raises OSError."""
        if self._after is not None:
            write_atomically(folder / MEMORY_NAME, save_state(self._after))

    def restore(self, folder: Path) -> None:
        """Load the saved state, if there is one, as if its update had been sent.

        Raises InvalidCheckpoint.
        """
        if not (folder / MEMORY_NAME).is_file():
            return
        memory = load_state((folder / MEMORY_NAME).read_bytes())
        size = self._num_trained
        if memory.num_elements != size:
            raise InvalidCheckpoint(
                f"{folder / MEMORY_NAME} is for updates of {memory.num_elements} values, expected"
                f" {size}; remove it"
            )
        self._memory = memory


def derive_codec_seed(prepare: Prepare) -> int:
    """The seed of a node's random compressor, which differs for each sender.

    It follows from the number of a client, or from the name of an edge.
    """
    if prepare.client >= 0:
        return prepare.client + 1
    return MAX_CLIENTS + zlib.crc32(prepare.node.encode())
