"""Finds out whether two hosts have the same code for a network, without sending code or weights.

Both hosts give the network the same synthetic weights and the same synthetic example, and its
outputs are compared.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import nn

from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.learn.train import use_one_thread
from drlctl.runtime.training.common import flat

NUM_LOGITS = 8
TOLERANCE = 1e-3
"""Share of the largest logit by which answers may differ, because processors round differently."""
PERIOD = 65_537
"""Period of the synthetic values. It is a prime, so that the rows of a matrix differ."""


def probe_network(network: nn.Module, example: TensorSpec) -> tuple[float, ...]:
    """Overwrite the weights of a job's network, and return its first logits.

    There are none if they are not finite.
    """
    # numpy keeps this generator's values in all versions.
    noise = np.random.RandomState(0).uniform(-1, 1, PERIOD).astype(np.float32)
    own = set(map(id, flat.find_with_role(network, "own").values()))  # nothing would restore them
    with use_one_thread(), torch.no_grad():
        for name, tensor in network.state_dict(keep_vars=True).items():
            if tensor.is_floating_point() and id(tensor) not in own:
                tensor.copy_(torch.from_numpy(_as_weights(name, np.resize(noise, tensor.shape))))
        logits = network.eval()(
            torch.from_numpy(_as_input(np.resize(noise, example.shape), example.dtype))
        )[-1][0, :NUM_LOGITS]

    if logits.isfinite().all():
        return tuple(logits.tolist())
    return ()


def is_same_output(found: Sequence[float], expected: Sequence[float]) -> bool:
    """Whether two results of `probe_network` come from the same code. `expected` is not empty."""
    return len(found) == len(expected) and np.allclose(
        found, expected, rtol=0, atol=TOLERANCE * max(map(abs, expected))
    )


def _as_weights(name: str, noise: np.ndarray) -> np.ndarray:
    """Values that keep the signal's size from layer to layer.

    Source for matrices: He et al., ICCV 2015 (arXiv:1502.01852), eq. 10.
    """
    if noise.ndim > 1:
        return noise * math.sqrt(6 / max(1, math.prod(noise.shape[1:])))
    return np.asarray(0.1 * noise + (0 if name.endswith(("bias", "mean")) else 1))


def _as_input(noise: np.ndarray, dtype: str) -> np.ndarray:
    """Convert noise to an input of this dtype.

    Integers other than bytes are 0 or 1, because they may be indices.
    """
    if np.dtype(dtype).kind == "f":
        return noise.astype(dtype)
    return ((noise + 1) * 127 if dtype == "uint8" else noise > 0).astype(dtype)
