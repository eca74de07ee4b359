"""Weights that a client does not train, and gets once from the server."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from safetensors.numpy import save

from drlctl.runtime.errors import InvalidCheckpoint, InvalidTensor
from drlctl.runtime.storage.files import write_atomically
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.checkpoint import read_array
from drlctl.runtime.training.transfer.base_model import hash_vector

BASE_NAME = "base.safetensors"


class ReceivedBase:
    """A client's frozen tensors, which are filled from the base model that the server sends.

    There may be none.
    """

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self._tensors = tensors
        self.digest = ""
        """Digest of the current base; empty before it arrives."""

    @property
    def lacks_base(self) -> bool:
        """Whether local steps must wait for the base."""
        return bool(self._tensors) and not self.digest

    def take_over(self, vector: np.ndarray) -> None:
        """Use the received base, float32 [F]. Raises InvalidTensor for another network's."""
        flat.fill(self._tensors, vector)
        self.digest = hash_vector(vector)

    def save(self, folder: Path) -> None:
        """Save the base, so that a restarted node need not receive it again. Raises OSError."""
        write_atomically(
            folder / BASE_NAME,
            save({"base": flat.join_tensors(self._tensors).astype(np.float32, copy=False)}),
        )

    def restore(self, folder: Path) -> None:
        """Load a saved base, if there is one. Raises InvalidCheckpoint."""
        path = folder / BASE_NAME
        if not path.is_file():
            return
        try:
            self.take_over(read_array(path, "base"))
        except InvalidTensor as exc:
            raise InvalidCheckpoint(f"cannot read this job's base from {path}: {exc}") from exc
