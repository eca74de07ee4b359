"""Training of cell networks, which decide for each cell of a picture whether it is occupied.  Needs the `train` extra.

The trained weights work for every picture size, but each size needs its own model for the nodes.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

import msgspec
import numpy as np
import torch
from safetensors.torch import save as save_state

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.files import cache_dir, write_atomically
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.learn.train import Progress, one_thread, seeded, train_network
from drlctl.runtime.models.learn.trained_network import ListedLogits
from drlctl.runtime.models.networks.factories import make_network
from drlctl.runtime.models.networks.pixels import PixelInput
from drlctl.runtime.models.spec.zoo import FitSpec, ModelSpec

FACTORY = "drlctl.runtime.models.networks.cells:cell_network"
FIT = FitSpec(epochs=16, batch_size=8, learning_rate=6e-3, max_shift_pixels=0)
"""Training settings.  Pictures are not shifted, because shifted pictures would need other labels."""
MAX_STAGES = 4


def train_cells(
    images: np.ndarray, occupied: np.ndarray, *, fit: FitSpec = FIT, cache: Path | None = None, progress: Progress | None = None
) -> Path:
    """Train a cell network, unless the cache has the result of the same training.  Returns the file of its weights.

    `images`: uint8 [N, C, H, W].  `occupied`: bool [N, rows, columns], with square cells of H / rows pixels a side.
    Raises InvalidDataset if the cells are not square or do not cover the pictures, and InvalidConfig if there are too few for a batch.
    """
    stride = _stride(images, occupied)
    spec = _spec("cells", stride, images.shape[1:], fit, data=_digest(images, occupied))
    path = (cache or cache_dir()) / "trained" / f"{hashlib.sha256(repr(spec).encode()).hexdigest()[:32]}.safetensors"
    if not path.is_file():
        network = make_network(FACTORY, spec.arguments, fit.seed)
        examples = Examples(images=images[:, None], labels=occupied.astype(np.int64))
        channels_last = network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # missing in torch's annotations
        with seeded(fit.seed):
            train_network(ListedLogits(PixelInput(channels_last)), examples, fit, progress=progress)
        state = {name: value.clone(memory_format=torch.contiguous_format) for name, value in network.state_dict().items()}
        write_atomically(path, save_state(state))
    return path


def answer_cells(images: np.ndarray, weights: Path, stride: int) -> np.ndarray:
    """Whether each cell is occupied, bool [N, H / stride, W / stride], for pictures uint8 [N, C, H, W].

    Raises InvalidModel if `weights` is not a file of a cell network with this stride.
    """
    network = PixelInput(make_network(FACTORY, {"channels": images.shape[1], "stride": stride, "weights": str(weights)}, FIT.seed)).eval()
    with one_thread(), torch.inference_mode():
        logits = torch.cat([network(batch) for batch in torch.split(torch.from_numpy(images), FIT.batch_size)])
    occupied: np.ndarray = (logits[:, 1] > logits[:, 0]).numpy()
    return occupied


def cell_spec(name: str, weights: Path, stride: int, shape: tuple[int, int, int]) -> ModelSpec:
    """The specification of a model with these weights for pictures uint8 [1, *shape].  Raises InvalidConfig for an invalid name."""
    spec = _spec(name, stride, shape, FIT, data=hashlib.sha256(weights.read_bytes()).hexdigest())
    return msgspec.structs.replace(spec, arguments=spec.arguments | {"weights": str(weights)})


def _spec(name: str, stride: int, shape: tuple[int, ...], fit: FitSpec, data: str) -> ModelSpec:
    return ModelSpec(
        name=name,
        factory=FACTORY,
        arguments={"channels": shape[0], "stride": stride},
        input=TensorSpec(shape=(1, *shape), dtype="uint8"),
        variants=("fp32",),
        fit=fit,
        scale_pixels=True,
        max_stages=MAX_STAGES,
        data_sha256=data,
    )


def _stride(images: np.ndarray, occupied: np.ndarray) -> int:
    height, width = images.shape[2:]
    rows, columns = occupied.shape[1:]
    stride = int(height // rows)
    if len(images) != len(occupied) or (rows * stride, columns * stride) != (height, width):
        raise InvalidDataset(
            f"each picture needs a grid whose square cells must tile it, got {len(images)} pictures of {height}x{width} pixels and"
            f" {len(occupied)} grids of {rows}x{columns} cells"
        )
    return stride


def _digest(*arrays: np.ndarray) -> str:
    digest = hashlib.sha256()
    for array in arrays:
        digest.update(repr((array.shape, str(array.dtype))).encode() + np.ascontiguousarray(array).tobytes())
    return digest.hexdigest()
