"""The pretrained network (base) of a transfer-learning job, as it is sent to clients."""

from __future__ import annotations

import hashlib
from typing import NamedTuple

import numpy as np


class BaseModel(NamedTuple):
    """The part of the base that clients need, with its digest."""

    vector: np.ndarray
    """float32 [F]."""
    digest: str

    @classmethod
    def from_vector(cls, vector: np.ndarray) -> BaseModel:
        """Wrap the vector together with its digest."""
        return cls(vector, hash_vector(vector))


def hash_vector(vector: np.ndarray) -> str:
    """SHA-256 of the values, in hexadecimal."""
    return hashlib.sha256(np.ascontiguousarray(vector).data).hexdigest()
