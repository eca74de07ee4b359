"""The digest by which nodes tell whether they have the base of a transfer-learning job.

The base is the pretrained network.
"""

from __future__ import annotations

import hashlib

import numpy as np


def hash_vector(vector: np.ndarray) -> str:
    """SHA-256 of the values, in hexadecimal."""
    return hashlib.sha256(np.ascontiguousarray(vector).data).hexdigest()
