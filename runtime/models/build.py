"""Find models, or build them.

Nodes import this module and have no torch, onnx or scikit-learn.  So the builder is only imported if a model must be built.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from pathlib import Path

from drlctl.runtime.extras import missing_extra
from drlctl.runtime.files import cache_dir, models_dir
from drlctl.runtime.models.folders import cached_models, ensure_folder, folder_in, is_whole
from drlctl.runtime.models.registry import check_name, find_folder, find_spec, register
from drlctl.runtime.models.spec.identity import content_key, weights_key
from drlctl.runtime.models.spec.zoo import ZOO, ModelSpec
from drlctl.runtime.progress import Progress, silent


def ensure_model(name: str, cache: Path | None = None, progress: Progress | None = None) -> Path:
    """The directory of a model, which is built first if there is none.

    `cache`: a folder for all models; default: `cache_dir()` for the zoo's, and `models_dir()` for the user's own.
    `progress` is called with the name of a phase and the completed share, 0..1.  If several processes need the same model, one builds it
    and the others wait.  Raises like `find_model`, and MissingExtra if the model must be built without the `train` extra.
    """
    directory = find_model(name, cache)
    if directory is not None:
        return directory
    build = build_spec if name in ZOO else build_own
    return build(find_spec(name, cache), cache, progress)


def ensure_models(names: Sequence[str], progress: Progress | None = None) -> tuple[Path, ...]:
    """The directories of several models, as for `ensure_model`."""
    return tuple(ensure_model(name, progress=progress) for name in names)


def build_spec(spec: ModelSpec, cache: Path | None = None, progress: Progress | None = None) -> Path:
    """The directory in the cache of the model of a specification, as for `ensure_model`.  It need not be registered."""
    return _ensure_in(cached_models(cache), spec, cache, progress)


def build_own(spec: ModelSpec, cache: Path | None = None, progress: Progress | None = None) -> Path:
    """Build one of the user's own models, and let its name point to the new directory.  Earlier ones stay, because nodes may use them.

    Raises InvalidConfig for a name of the zoo.  A specification that cannot be built is not registered.
    """
    check_name(spec.name)
    directory = _ensure_in(models_dir(cache), spec, cache, progress)
    register(spec, cache, directory)
    return directory


def find_model(name: str, cache: Path | None = None) -> Path | None:
    """The directory of a model if it is built, else None.  Raises UnknownModel for an unknown name, and like `find_folder`."""
    directory = find_folder(name, cache)
    if directory is not None:
        return directory
    spec = find_spec(name, cache)
    if name not in ZOO:
        return None
    directory = _directory(cached_models(cache), spec)
    return directory if is_whole(directory) else None


def _directory(parent: Path, spec: ModelSpec) -> Path:
    return folder_in(parent, spec.name, content_key(spec))


def _ensure_in(parent: Path, spec: ModelSpec, cache: Path | None, progress: Progress | None) -> Path:
    """The model's directory in `parent`.  Models with other variants or cuts use the same file of trained weights."""
    directory = _directory(parent, spec)
    trained = (cache or cache_dir()) / "trained" / f"{weights_key(spec)[:32]}.safetensors"
    ensure_folder(directory, lambda unfinished: _builder()(spec, unfinished, trained, progress or silent))
    return directory


def _builder() -> Callable[[ModelSpec, Path, Path, Progress], None]:
    try:
        build: Callable[[ModelSpec, Path, Path, Progress], None] = importlib.import_module("drlctl.runtime.models.building.builder").build
    except ModuleNotFoundError as exc:
        raise missing_extra("building a model", "train") from exc
    return build
