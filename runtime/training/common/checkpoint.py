"""Read and write trained weights in the folders of nodes: the server's, or each client's own in a `local` job."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load as load_tensors
from safetensors.numpy import save as save_tensors

from drlctl.runtime.errors import InvalidCheckpoint
from drlctl.runtime.files import write_atomically
from drlctl.runtime.training.federated.aggregation import RECORDS_NAME, ServerCheckpoint

TRAINED_NAME = "trained.safetensors"
_TENSOR = "weights"


def keep_trained(folder: Path, weights: np.ndarray) -> None:
    """Write a client's weights float32 [P] after its last round. Raises OSError."""
    write_atomically(folder / TRAINED_NAME, save_tensors({_TENSOR: weights}))


def read_trained(folder: Path) -> np.ndarray:
    """A node's last saved weights float32 [P]. Raises InvalidCheckpoint if there are none."""
    try:
        name = TRAINED_NAME
        if (folder / RECORDS_NAME).is_file():
            name = Path(msgspec.json.decode((folder / RECORDS_NAME).read_bytes(), type=ServerCheckpoint).weights_name).name
        weights: np.ndarray = load_tensors((folder / name).read_bytes())[_TENSOR]
    except (OSError, KeyError, msgspec.MsgspecError, SafetensorError) as exc:
        raise InvalidCheckpoint(f"cannot read trained weights from {folder}: {exc}") from exc
    return weights
