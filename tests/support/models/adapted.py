"""A colour classifier and its data set, for tests that add two models to one host."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np

from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_own
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.support.models.onnx_files import COLOURS, EYE, paint, write

BODY = f"{COLOURS}  y = MatMul(rgb, order)"
SIGNATURE = "(float[1,3,16,16] x) => (float[1,3] y)"
HALF_BLIND = 9 * EYE[::-1] * np.float32([1, 0.01, 0])
"""Sure of blue, unsure of green, and wrong about red."""


def colours(folder: Path) -> str:
    """A data set with the same images in each split."""
    images = paint(folder, blue="blue", green="lime", red="red")
    for split in ("train", "val", "test"):
        shutil.copytree(images, folder / "colours" / split)
    return str(folder / "colours")


def add_from_text(
    folder: Path, name: str, text: str, data: str, order: np.ndarray, **settings: Any
) -> None:
    """Add and build a model in fp32, from its ONNX text and its weight `order`."""
    options = ModelOptions(name=name, data=data, variants=("fp32",), settings=Settings(**settings))
    build_own(add_spec(str(write(folder, text, order=order)), options))
