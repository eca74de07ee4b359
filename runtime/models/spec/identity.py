"""Keys of builds: hashes of the specification and of the code that builds it.

A model of the zoo is found by its key.  The user's own are found by name (registry.py), so they stay when the code changes.
"""

from __future__ import annotations

import functools
import hashlib
import logging
from pathlib import Path

import msgspec

from drlctl import runtime
from drlctl.runtime.files import cache_dir, write_atomically
from drlctl.runtime.models.spec.fingerprints import ModuleCode, follow_imports, hash_sources, read_source
from drlctl.runtime.models.spec.zoo import ModelSpec

RUNTIME = "drlctl.runtime"
PACKAGES = ("artifacts", "inference", "models", "pictures.py")
"""Packages and modules of the runtime whose code can change a built model."""

FROM_ONNX = "drlctl.runtime.models.building.from_onnx"
FROM_TORCH = "drlctl.runtime.models.building.from_torch"
TRAINING = "drlctl.runtime.models.learn.trained_network"
DATASETS = "drlctl.runtime.models.datasets"

log = logging.getLogger(__name__)


def content_key(spec: ModelSpec) -> str:
    """SHA-256 of the specification and of the code that builds the model, without comments and docstrings."""
    return _key(spec, FROM_TORCH if spec.graph is None else FROM_ONNX)


def weights_key(spec: ModelSpec) -> str:
    """SHA-256 that identifies the trained weights.  It is equal for specifications that differ only in variants or cuts."""
    return _key(msgspec.structs.replace(spec, name="trained", variants=("fp32",), flops_shares={}, cuts=(), max_stages=1), TRAINING)


def sources_of(spec: ModelSpec, maker: str = FROM_TORCH) -> dict[str, ModuleCode]:
    """The modules in PACKAGES on which a model depends: `maker`, those of its network and its data, and all their imports.

    For a user's network, `code_sha256` in the specification identifies the code.
    """
    names = (maker, (spec.factory or "").partition(":")[0], f"{DATASETS}.sample", f"{DATASETS}.{spec.dataset}")
    return follow_imports(names, _all_sources().get)


def _key(spec: ModelSpec, maker: str) -> str:
    names = {field: Path(file).name for field in ("weights", "graph", "example") if (file := getattr(spec, field))}  # hashes of the files
    placeless = msgspec.structs.replace(spec, dataset="data" if spec.data_sha256 else spec.dataset, **names)
    return hashlib.sha256(
        msgspec.json.encode(placeless, order="deterministic") + hash_sources(sources_of(spec, maker)).encode()
    ).hexdigest()


@functools.cache
def _all_sources() -> dict[str, ModuleCode]:
    """Full name -> source of every module in PACKAGES at the first call.

    Parsing takes 0.4 s, so the result is cached on disk until a file changes.
    """
    folder = Path(runtime.__file__).parent
    paths = sorted(path for name in PACKAGES for path in ([folder / name] if name.endswith(".py") else (folder / name).rglob("*.py")))
    texts = {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
    text_sha256 = hashlib.sha256(b"".join(name.encode() + hashlib.sha256(text).digest() for name, text in texts.items())).hexdigest()
    cached = cache_dir() / "sources.json"
    try:
        cached_sha256, sources = msgspec.json.decode(cached.read_bytes(), type=tuple[str, dict[str, ModuleCode]])
        if cached_sha256 == text_sha256:
            return sources
    except (OSError, msgspec.MsgspecError) as exc:
        log.debug("the cache has no parsed sources: %s", exc)
    sources = dict(_parse(name, text) for name, text in texts.items())
    try:
        write_atomically(cached, msgspec.json.encode((text_sha256, sources)))
    except OSError as exc:
        log.info("cannot write %s: %s; so every start takes 0.4 s longer", cached, exc.strerror)
    return sources


def _parse(path: str, text: bytes) -> tuple[str, ModuleCode]:
    """Full name and source of the module in a file; `path` is relative to the runtime's folder."""
    *parents, name = path.removesuffix(".py").split("/")
    package = ".".join((RUNTIME, *parents))
    return package if name == "__init__" else f"{package}.{name}", read_source(text, package)
