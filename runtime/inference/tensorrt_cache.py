"""The engines that TensorRT has compiled, which takes minutes, so that it compiles each only once.

ONNX Runtime names a cached engine after the names in the graph, and ignores the weights. A
retrained model would get its predecessor's engine. So each graph with its weights has a folder of
its own. Source: TRTGenerateId in ONNX Runtime's tensorrt_execution_provider_utils.h.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import onnxruntime as ort

from drlctl.runtime.storage.files import get_cache_dir

MAX_BYTES = 8 << 30
"""Room for several versions of large models. An engine is about as large as its weights."""
UNREADABLE = "could not deserialize engine"
"""ONNX Runtime's error for an engine that is cut short, or from another TensorRT or GPU."""


def prepare_folder(provider: str, model: bytes, weights: Mapping[str, ort.OrtValue]) -> Path:
    """Make the folder for a graph's engines, and evict the least recently used other folders.

    Raises OSError.
    """
    digest = hashlib.sha256(f"{provider} {ort.__version__} ".encode() + model)
    for name in sorted(weights):
        digest.update(weights[name].numpy().data)

    folder = get_cache_dir() / "tensorrt" / digest.hexdigest()
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    os.utime(folder)

    with suppress(FileNotFoundError):  # another node of this host is evicting
        total_bytes = 0
        for each in sorted(folder.parent.iterdir(), key=os.path.getmtime, reverse=True):
            total_bytes += sum(map(os.path.getsize, each.iterdir()))
            if total_bytes > MAX_BYTES and each != folder:
                shutil.rmtree(each)
    return folder


def make_settings(folder: Path) -> dict[str, str]:
    """The options with which the provider keeps its engines in a folder."""
    return {"trt_engine_cache_enable": "True", "trt_engine_cache_path": str(folder)}
