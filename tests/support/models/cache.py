"""The models that tests share, built once in the user's cache."""

from __future__ import annotations

import functools
import os
from pathlib import Path
from unittest import mock

from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.storage.files import get_cache_dir

CACHE = get_cache_dir()
"""Read now, because tests change the environment."""


@functools.cache
def built_model() -> Path:
    """Directory of `digits-cnn` in the user's cache. Building it takes about a minute."""
    with mock.patch.dict(os.environ, DRLCTL_CACHE=str(CACHE), DRLCTL_MODELS=str(CACHE / "models")):
        return ensure_model("digits-cnn")
