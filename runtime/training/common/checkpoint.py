"""A job's files on a node: the server's checkpoint, and a peer's weights after its last round.

rounds.json                  the ServerCheckpoint, from which a restarted server continues
ATTEMPT.state.safetensors    the weights of that checkpoint
trained.safetensors          the weights of a peer, which is a client of a gossip or `local` job
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace
from safetensors import SafetensorError
from safetensors.numpy import load, save_file

from drlctl.runtime.errors import InvalidCheckpoint
from drlctl.runtime.messages import RoundRecord
from drlctl.runtime.storage.files import replace_atomically, write_atomically
from drlctl.runtime.training.aggregation.update import find_defect
from drlctl.runtime.training.common.tasks import Prepared, Save
from drlctl.runtime.training.tau.control import TauState

RECORDS_NAME = "rounds.json"
WEIGHTS_NAME = "state.safetensors"
TRAINED_NAME = "trained.safetensors"


class ServerCheckpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The checkpoint of a server, without its weights."""

    records: tuple[RoundRecord, ...]
    attempt: int
    """Number of the last round that the server has begun.

    A repeated round gets a new number, so it rises with each checkpoint.
    """
    tau: TauState
    weights_name: str
    """The weights' file. A crash between the two writes leaves the older pair valid."""


def save_checkpoint(
    folder: Path, task: Save, arrays: Mapping[str, np.ndarray], files: Mapping[str, bytes]
) -> None:
    """Save a checkpoint.

    First the weights are written with the further `arrays`, and the further `files` as
    ATTEMPT.NAME. The records follow, and then older files are removed. Raises OSError.
    """
    _write_arrays(folder / f"{task.attempt}.{WEIGHTS_NAME}", {"weights": task.weights, **arrays})
    for name, data in files.items():
        write_atomically(folder / f"{task.attempt}.{name}", data)

    kept = ServerCheckpoint(
        records=task.records,
        attempt=task.attempt,
        tau=task.tau,
        weights_name=f"{task.attempt}.{WEIGHTS_NAME}",
    )
    write_atomically(folder / RECORDS_NAME, msgspec.json.encode(kept))
    for name in (WEIGHTS_NAME, *files):
        for old in set(folder.glob(f"*.{name}")) - {folder / f"{task.attempt}.{name}"}:
            old.unlink(missing_ok=True)


def resume_prepared(prepared: Prepared, folder: Path | None) -> Prepared:
    """A server's initial state `prepared`, continued from the folder's checkpoint if there is one.

    Raises InvalidCheckpoint.
    """
    if folder is None or not (folder / RECORDS_NAME).is_file():
        return prepared
    kept = _read_records(folder)
    weights = read_trained(folder)
    if (defect := find_defect(weights, prepared.num_parameters)) is not None:
        raise InvalidCheckpoint(
            f"weights in {folder} are {defect}, expected finite float32 [{prepared.num_parameters}]"
        )

    return replace(
        prepared, weights=weights, records=kept.records, attempt=kept.attempt, tau=kept.tau
    )


def keep_trained(folder: Path, weights: np.ndarray) -> None:
    """Write a peer's weights float32 [P] after its last round. Raises OSError."""
    _write_arrays(folder / TRAINED_NAME, {"weights": weights})


def read_trained(folder: Path) -> np.ndarray:
    """A node's last saved weights float32 [P]. Raises InvalidCheckpoint if there are none."""
    return read_array(find_weights_file(folder), "weights")


def find_weights_file(folder: Path) -> Path:
    """The file with the last weights of a server or a peer. Raises InvalidCheckpoint."""
    return folder / (
        Path(_read_records(folder).weights_name).name
        if (folder / RECORDS_NAME).is_file()
        else TRAINED_NAME
    )


def read_array(path: Path, name: str) -> np.ndarray:
    """One array of a safetensors file. Raises InvalidCheckpoint."""
    try:
        return load(path.read_bytes())[name]
    except (OSError, KeyError, ValueError, SafetensorError) as exc:
        raise InvalidCheckpoint(f"cannot read {name!r} from {path}: {exc}") from exc


def make_resume_error(folder: Path, reason: Exception) -> InvalidCheckpoint:
    """The error for a damaged file of a checkpoint."""
    return InvalidCheckpoint(
        f"cannot resume the job in {folder}: {reason}; remove that folder to start again"
    )


def _write_arrays(path: Path, arrays: dict[str, np.ndarray]) -> None:
    """Write a safetensors file without a copy of it in memory. Raises OSError."""
    try:
        with replace_atomically(path) as temporary:
            save_file(arrays, temporary)
    except SafetensorError as exc:
        raise OSError(f"cannot write {path}: {exc}") from exc


def _read_records(folder: Path) -> ServerCheckpoint:
    try:
        return msgspec.json.decode((folder / RECORDS_NAME).read_bytes(), type=ServerCheckpoint)
    except (OSError, ValueError, msgspec.MsgspecError) as exc:
        raise make_resume_error(folder, exc) from exc
