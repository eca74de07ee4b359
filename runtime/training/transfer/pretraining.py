"""Load or train the pretrained network (base) of a transfer-learning job."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
from safetensors.numpy import save
from torch import nn

from drlctl.runtime.errors import InvalidCheckpoint, InvalidConfig, InvalidTensor
from drlctl.runtime.files import write_atomically
from drlctl.runtime.messages import FitJob, TransferSpec
from drlctl.runtime.models.networks.factories import make_network
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.checkpoint import RECORDS_NAME, read_array, weights_file
from drlctl.runtime.training.common.local import LocalTrainer
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.transfer.layers import load_state_vector, state_vector

BASE_NAME = "base.safetensors"


class Base(NamedTuple):
    """A pretrained network, in evaluation mode."""

    network: nn.Module
    trained_s: float
    """Duration of the training on this node; 0 if the base was loaded."""


def make_base(job: FitJob, transfer: TransferSpec) -> nn.Module:
    """The base's architecture with untrained weights. Raises InvalidModel."""
    spec = transfer.network or job.network
    return make_network(spec.factory, spec.arguments, job.seed).eval()


def find_base(job: FitJob, transfer: TransferSpec, folder: Path | None, after: Callable[[str], None]) -> Base:
    """Load the base from `folder` or the job's checkpoint, or train it. With a folder, a trained base is saved for the next start.

    Raises InvalidModel; InvalidCheckpoint for weights that cannot be read or belong to another network; InvalidConfig if there are no
    examples to train on, or if a teacher has other classes than the job; OSError.
    """
    network = make_base(job, transfer)
    kept = folder / BASE_NAME if folder is not None else None
    if kept is not None and kept.is_file():
        _fill(network, read_array(kept, "base"), kept)
        return Base(network, 0.0)
    began_s = time.perf_counter()
    if transfer.checkpoint:
        path = find_weights(Path(transfer.checkpoint))
        _fill(network, read_array(path, "weights"), path)
        return Base(network, 0.0)
    _train(network, job, transfer, after)
    if kept is not None:
        write_atomically(kept, save({"base": state_vector([network])}))
    return Base(network.eval(), time.perf_counter() - began_s)


def find_weights(path: Path) -> Path:
    """The file itself, or the last weights saved by the only job below that folder. Raises InvalidCheckpoint."""
    if path.is_file():
        return path
    records = sorted(path.rglob(RECORDS_NAME)) if path.is_dir() else []
    if len(records) != 1:
        raise InvalidCheckpoint(f"{path} has the results of {len(records)} jobs, expected 1; give the folder of one job")
    return weights_file(records[0].parent)


def _train(network: nn.Module, job: FitJob, transfer: TransferSpec, after: Callable[[str], None]) -> None:
    data = load_job_data(transfer.data or job.data)
    examples = data.own if transfer.data is None else data.train
    if not len(examples.labels):
        raise InvalidConfig(f"the server has no examples to train a base on; set data.root_fraction above 0, got {job.data.root_fraction}")
    if transfer.distil is not None and data.classes != (expected := load_job_data(job.data).classes):
        raise InvalidConfig(f"distillation needs a base with the job's classes {', '.join(expected)}, got {', '.join(data.classes)}")
    spec = msgspec.structs.replace(job.local, seed=job.seed, proximal=0.0)
    LocalTrainer(network, examples, spec).run(flat.to_vector(network), transfer.num_steps, after)


def _fill(network: nn.Module, weights: np.ndarray, path: Path) -> None:
    """`base.safetensors` has all floating-point state. A job's `weights` are laid out as in runtime/training/common/flat.py."""
    try:
        if path.name == BASE_NAME:
            load_state_vector([network], weights)
        else:
            flat.from_vector(network, weights)
    except InvalidTensor as exc:
        raise InvalidCheckpoint(f"the weights in {path} do not fit the base's network: {exc}") from exc
